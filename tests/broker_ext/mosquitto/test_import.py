"""`import-mosquitto` with real and generated persistence files.

Each database in files/ was written by the Mosquitto version in its name, during
`test_every_kind_of_state_is_imported` of interop/test_import_mosquitto.py.
"""

import io
import random
import socket
from contextlib import closing
from pathlib import Path

import pytest

from broker_ext.mosquitto import plan as planning
from broker_ext.mosquitto.database import HEADER_BYTES, MosquittoDatabase
from storage.api import UNCLAIMED
from storage.topics.filters import matches
from tests.broker_ext.mosquitto import traffic
from tests.broker_ext.mosquitto.persistence import (
    NOW_S,
    client,
    database,
    imported,
    message,
    planned,
    queued,
    subscribed,
)
from tests.support.ports import free_port
from tests.support.processes import run, serving
from tests.support.remote import Remote

pytestmark = pytest.mark.thorough

FILES = Path(__file__).with_name("files")


@pytest.fixture
def real():
    return (FILES / "2.0.11.db").read_bytes()


@pytest.fixture
def port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return free_port()


def written():
    files = (path for path in Path().rglob("*") if path.is_file() and path.stem != "mosquitto")
    return {path: path.read_bytes() for path in files}


@pytest.mark.parametrize(
    ("version", "kind"), [("1.6.9", "sqlite"), ("2.0.11", "lmdb"), ("2.1.2", "sqlite")]
)
async def test_clients_resume_from_a_real_database(port, version, kind):
    run("keygen", "keys")
    content = (FILES / f"{version}.db").read_bytes()
    ended = imported(port, content, "--store", kind, "--key-file", "keys")
    assert "6 sessions, 10 subscriptions, 20 queued" in ended.out, ended
    assert not any(b"unreleased" in raw for raw in written().values())
    assert "new generation" not in run("check", "--data", "data").out
    with serving("--config", "broker.yaml"), closing(Remote(port)) as broker:
        await traffic.come_back(broker)


@pytest.mark.parametrize("seed", range(2))
async def test_each_session_gets_exactly_its_queue(port, seed):
    chance = random.Random(seed)  # noqa: S311
    topics = {number: chance.choice([b"a/1", b"a/2", b"b/1"]) for number in range(1, 400)}
    chunks = [message(number, topic, qos=2) for number, topic in reversed(topics.items())]
    queues = {}
    for name in (b"%d" % number for number in range(25)):
        wanted, qos = chance.choice([b"a/#", b"+/1", b"a/2"]), chance.choice([1, 2])
        start, noise = chance.randrange(450), chance.choice([0, 0.01, 0.2])
        queues[name] = [
            (number, qos)
            for number, topic in topics.items()
            if number > start and matches(wanted, topic) != (chance.random() < noise)
        ]
        chunks += [client(name), subscribed(name, wanted, qos), subscribed(name, b"end")]
        chunks += [queued(name, *one) for one in queues[name]]
    assert imported(port, database(*chunks)).code == 0
    with serving("--config", "broker.yaml"), closing(Remote(port)) as broker:
        await (await broker.connect(b"backend")).deliver(b"end", b"0")
        for name, queue in queues.items():
            got = await (await broker.resume(name)).publishes(len(queue) + 1)
            assert [(int(one.payload), one.qos) for one in got] == [*queue, (0, 1)]


def test_a_message_for_many_sessions_is_stored_once():
    names = [b"%d" % number for number in range(100)]
    sessions = (client(name) + queued(name, 1) + subscribed(name, b"#") for name in names)
    plan, entries, in_flight = planned(database(message(1, b"all"), *sessions))
    assert (plan.queued, len(entries), in_flight) == (100, 1, [])


@pytest.mark.parametrize("topic_filter", [b"a/\xff", b"a/\0b"])
def test_a_subscription_whose_filter_is_not_text_is_refused(topic_filter):
    with pytest.raises(ValueError, match="damaged at offset"):
        planned(database(client(b"pump"), subscribed(b"pump", topic_filter)))


def test_expired_state_is_left_out_and_the_rest_keeps_its_deadline():
    plan, entries, _ = planned(
        database(
            message(1, b"t", expires_at=NOW_S - 1),
            message(2, b"t", expires_at=NOW_S + 5),
            client(b"over", expiry_s=60, expires_at=NOW_S),
            client(b"a", expiry_s=60, expires_at=NOW_S + 10) + queued(b"a", 1) + queued(b"a", 2),
        )
    )
    assert +plan.left_out == {"expired sessions": 1, "expired messages": 1}
    assert [entry.expires_ms for entry in entries] == [(NOW_S + 5) * 1000]
    assert plan.sessions[b"a"].detached_ms == (NOW_S - 50) * 1000
    assert plan.sessions[b"a"].version == 5, "or session_expiry_interval would replace its interval"


@pytest.mark.parametrize("padding", [0, 4])
def test_a_session_belongs_to_a_user_only_if_mosquitto_verified_it(padding):
    clients = (client(b"%d" % port, b"alice", port, padding=padding) for port in (1, 2, 0))
    plan, *_ = planned(database(*clients), {1: True, 2: False})
    assert [one.user for one in plan.sessions.values()] == [b"alice", UNCLAIMED, UNCLAIMED]


def test_more_deliveries_than_packet_ids_are_refused(monkeypatch):
    monkeypatch.setattr(planning, "PACKET_IDS", 2)
    with pytest.raises(ValueError, match="session 'a' has 3 messages before a gap"):
        planned(database(client(b"a"), *(message(n, b"t") + queued(b"a", n) for n in range(3))))


def test_a_cut_inside_any_chunk_is_refused_with_its_offset(real):
    starts = [0, *(offset for offset, _ in MosquittoDatabase(io.BytesIO(real), "db").chunks())]
    for size in {*range(len(real))} - {*starts} | {0, HEADER_BYTES}:
        offset = max(start for start in starts if start <= size)
        with pytest.raises(ValueError, match=f"truncated.* at offset {offset}$"):
            list(MosquittoDatabase(io.BytesIO(real[:size]), "db").chunks())


def test_the_refusal_of_a_file_of_mosquitto_1_5_warns_of_its_conversion(real):
    with pytest.raises(ValueError, match=r"has version 4 .* loses all its sessions"):
        planned(real[: HEADER_BYTES - 1] + b"\4" + real[HEADER_BYTES:])


def test_a_changed_byte_is_read_or_refused_with_an_offset(real):
    chance, errors = random.Random(1), []  # noqa: S311
    for _ in range(500):
        content = bytearray(real)
        content[chance.randrange(len(real))] = chance.choice([0, 1, 0x7F, 0xFF])
        try:
            planned(content)
        except ValueError as error:
            errors.append(str(error))
    assert len(errors) > 100
    assert all("at offset" in error for error in errors)


def test_a_missing_database_is_tolerated_only_in_a_dry_run(port, real):
    dry = imported(port, real, "--dry-run", "--db", "unsaved.db")
    assert (dry.code, "warning: unsaved.db is missing" in dry.out) == (0, True)
    assert f"bind: 127.0.0.1:{port}" in dry.out
    assert "unsaved.db is missing" in imported(port, real, "--db", "unsaved.db").err
    assert written() == {}


def test_a_dry_run_and_a_refusal_write_nothing(port, real):
    dry = imported(port, real, "--dry-run", more="connection up\nremote_password hunter2")
    assert "mosquitto.conf:5: remote_password" in dry.out
    assert f"bind: 127.0.0.1:{port}" in dry.out
    assert "hunter2" not in dry.out + dry.err
    assert "truncated" in imported(port, real[:-1]).err
    assert "autosave" in imported(port, database(is_final=False)).err
    assert "--drop mount_point" in imported(port, real, more="mount_point a/").err
    assert "--defaults 1.6" in imported(port, real, more="allow_anonymous false").err
    assert "nowhere" in imported(port, real, more="acl_file nowhere").err
    with socket.create_server(("127.0.0.1", port)):
        assert "seems to be running" in imported(port, real).err
    assert written() == {}


def test_an_existing_store_or_yaml_is_never_changed(port, real):
    flags = "--allow-stale", "--drop", "mount_point"
    assert imported(port, database(is_final=False), *flags, more="mount_point a/").code == 0
    before = written()
    assert "already holds a store" in imported(port, real).err
    assert "broker.yaml exists" in imported(port, real, "--data", "other").err
    assert written() == before


def test_a_limit_is_raised_to_fit_what_is_imported(port):
    assert imported(port, database(client(b"x" * 2000))).code == 0
    assert "max_client_id_bytes: 2000" in Path("broker.yaml").read_text()
