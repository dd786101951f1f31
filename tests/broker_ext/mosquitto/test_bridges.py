"""The import converts Mosquitto's bridges to the option `bridges`, and keeps their queues.

`gateway` runs a broker (`edge`) with one bridge.
"""

import asyncio
import io
import socket
import stat
from contextlib import closing
from pathlib import Path
from struct import pack

import pytest

from broker_ext.mosquitto.bridge_ids import by_local_id
from broker_ext.mosquitto.database import QUEUED, MosquittoDatabase
from broker_ext.mosquitto.plan import Plan
from broker_ext.mosquitto.writing import write_store
from broker_ext.wire import Puback, Publish
from storage.maintenance.files import silent
from tests.broker_ext.access.deployment import read
from tests.broker_ext.bridges.conftest import remote
from tests.broker_ext.bridges.steps import bridge, dead_letters, gateway
from tests.broker_ext.mosquitto.persistence import (
    chunk,
    client,
    database,
    imported,
    message,
    queued,
)
from tests.broker_ext.mosquitto.translation import OPEN, _in_its_folder, said, translated
from tests.storage.harness import OnDisk
from tests.support.ports import free_port

pytestmark = pytest.mark.thorough

__all__ = ["_in_its_folder", "remote"]

UP = "connection up\naddress remote\ntopic meters/# out 1\n"
CLOUD = """\
max_inflight_messages 10
connection "the cloud"
addresses a.example:8883 ::1:8884 b.example # spare
topic # both 2 local/ remote/ # everything
topic "" IN 1 a/b $aws/c
topic "with space/#" out 0 "" r/
topic +/x
bridge_protocol_version mqttv50
bridge_session_expiry_interval 600
clientid gateway
username user
password pass #word
bridge_cafile /ca.pem
bridge_certfile /cert.pem
bridge_keyfile /key.pem
bridge_insecure true
bridge_alpn x-amzn-mqtt-ca
bridge_outgoing_retain false
bridge_max_packet_size 131072
try_private false
keepalive_interval 30
restart_timeout 2 40
notification_topic state
notifications_local_only true
"""


def test_every_option_is_converted(tmp_path):
    found = translated(OPEN + CLOUD)
    assert found.options["bridges"] == {
        "the": {
            "addresses": ["mqtts://a.example:8883", "mqtts://[::1]:8884", "mqtts://b.example:1883"],
            "topics": [
                {"pattern": "#", "direction": "both", "qos": 2}
                | {"local_prefix": "local/", "remote_prefix": "remote/"},
                {"pattern": "", "direction": "in", "qos": 1}
                | {"local_prefix": "a/b", "remote_prefix": "$aws/c"},
                {"pattern": "with space/#", "direction": "out", "qos": 0, "remote_prefix": "r/"},
                {"pattern": "+/x", "direction": "out", "qos": 0},
            ],
            "tls": {
                "ca_file": "/ca.pem",
                "cert_file": "/cert.pem",
                "key_file": "/key.pem",
                "check_hostname": False,
                "alpn": ["x-amzn-mqtt-ca"],
            },
            "client_id": "gateway",
            "username": "user",
            "password_file": f"{tmp_path}/broker.the.password",
            "version": 5,
            "clean_start": False,
            "session_expiry": 600,
            "try_private": False,
            "retain": False,
            "max_packet_bytes": 131072,
            "keep_alive": 30,
            "reconnect_delay": 2,
            "max_reconnect_delay": 40,
            "local_state_topic": "state",
            "inflight": 10,
        }
    }
    assert (list(found.files.values()), found.dropped) == (["pass #word\n"], [])


def test_the_defaults_are_mosquittos():
    options = translated(OPEN + UP).options["bridges"]["up"]
    client_id = f"{socket.gethostname()}.up"
    state = f"$SYS/broker/connection/{client_id}/state"
    assert (options["version"], options["client_id"]) == (4, client_id)
    assert (options["addresses"], options["state_topic"]) == (["mqtt://remote:1883"], state)


def test_names_that_differ_only_in_forbidden_characters_stay_apart():
    text = "".join(UP.replace("up", name) for name in ("a:b", "a/b", "ü"))
    assert list(translated(OPEN + text).options["bridges"]) == ["a-b", "a-b-2", "bridge"]


@pytest.mark.parametrize(
    ("line", "stops"),
    [
        ("round_robin true", False),
        ("start_type lazy", False),
        ("bridge_certfile /without-a-ca.pem", False),
        ("local_username user", False),
        ("bridge_require_ocsp true", True),
        ("bridge_psk 00", True),
    ],
)
def test_an_unsupported_bridge_directive_is_listed(line, stops):
    (dropped,) = translated(OPEN + UP + line).dropped
    assert (dropped.directive.line, dropped.widens or dropped.loses) == (6, stops)


def test_a_bridge_with_cleansession_gets_a_note_that_messages_are_now_queued():
    notes = said(translated(OPEN + UP + "cleansession true"))
    assert "bridge up: messages are now queued while the link is down, if" in notes
    assert "they and their pattern have QoS 1 or 2" in notes


@pytest.mark.parametrize(
    ("queues", "rest", "qos", "is_noted"),
    [
        ("true", "", 0, True),
        ("true", "out 0", 0, True),
        ("true", "both 0", 0, True),
        ("true", "in 0", 0, False),
        ("true", "out 1", 1, False),
        ("false", "out 0", 0, False),
    ],
)
def test_a_pattern_that_no_longer_queues_gets_a_note_and_keeps_its_qos(queues, rest, qos, is_noted):
    found = translated(f"{OPEN}queue_qos0_messages {queues}\n{UP}topic alarms/# {rest}")
    assert ("bridge up: a pattern with `qos: 0`" in said(found)) == is_noted
    assert found.options["bridges"]["up"]["topics"][-1]["qos"] == qos


@pytest.mark.parametrize("prefixes", ["", '""', "yard/", '"" site/', "yard/ site/"])
def test_an_empty_qos_is_0(prefixes):
    empty = translated(f'{OPEN}{UP}topic a/# in "" {prefixes}')
    assert empty.options == translated(f"{OPEN}{UP}topic a/# in 0 {prefixes}").options


def test_a_prefix_in_place_of_the_qos_is_refused():
    with pytest.raises(ValueError, match="must be PATTERN"):
        translated(f"{OPEN}{UP}topic a/# in yard/ site/")


@pytest.mark.parametrize(
    "line",
    ["topic", "topic a up", "topic a out 3", "topic a/#/b", "address a:b", "restart_timeout x"],
)
def test_a_wrong_line_is_named(line):
    with pytest.raises(ValueError, match=r"mosquitto\.conf:[36]: "):
        translated(OPEN + UP + line)


def test_the_password_is_in_a_private_file_only():
    more = f"{UP}remote_username user\nremote_password hunter2"
    ended = imported(free_port(), database(), more=more)
    assert ended.code == 0, ended
    assert "hunter2" not in ended.out + ended.err + read("broker.yaml")
    assert read("broker.up.password") == "hunter2\n"
    assert stat.S_IMODE(Path("broker.up.password").stat().st_mode) == 0o600


def planned(text, *chunks):
    found = translated(OPEN + text)
    source = MosquittoDatabase(io.BytesIO(database(*chunks)), "db")
    bridges = by_local_id(found.bridges, source.client_ids())
    with closing(Plan(source, {}, None, 1, bridges)) as plan:
        plan.make(silent)
        return found, plan, {bridge.name: plan.queued_for(one) for one, bridge in bridges.items()}


def backlog(local_id, count):
    rows = (message(n, b"meters/1") + queued(local_id, n) for n in range(1, count + 1))
    return client(local_id, expiry_s=0) + b"".join(rows)


@pytest.mark.parametrize(
    ("line", "local_id"),
    [
        ("", b"local.%s.up" % socket.gethostname().encode()),
        ("", b"local.0a1b2c3d4e5f.up"),
        ("remote_clientid gateway", b"local.gateway"),
        ("local_clientid own", b"own"),
    ],
)
def test_the_queue_is_found_under_each_kind_of_client_id(line, local_id):
    _, plan, counts = planned(UP + line, backlog(local_id, 3))
    assert (counts, +plan.left_out) == ({"up": 3}, {})
    assert [one.client_id for one in plan.sessions.values()] == [b"\0bridge/up"]


def test_the_host_name_is_taken_from_the_database():
    text = UP + UP.replace("up", "a.up")
    found, _, counts = planned(text, backlog(b"local.old.up", 1), backlog(b"local.old.a.up", 2))
    assert counts == {"up": 1, "a.up": 2}
    options = found.options["bridges"]["up"]
    assert options["client_id"] == "old.up"
    assert options["state_topic"] == "$SYS/broker/connection/old.up/state"


def test_sessions_from_several_hosts_need_a_choice():
    chunks = backlog(b"local.one.up", 1), backlog(b"local.two.up", 2)
    with pytest.raises(ValueError, match=r"Add a remote_clientid .*'one.up', 'two.up'"):
        planned(UP, *chunks)
    _, plan, counts = planned(UP + "remote_clientid two.up", *chunks)
    assert counts == {"up": 2}
    assert plan.left_out["subscriptions and messages of the bridge session 'local.one.up'"] == 1


@pytest.mark.parametrize(
    ("more", "login"),
    [("", b""), ("topic down in 1", b"id"), ("topic down in 1\ncleansession true", b"")],
)
def test_a_remote_session_is_expected_only_if_it_may_have_messages(more, login):
    _, plan, _ = planned(f"{UP}remote_clientid id\n{more}", backlog(b"local.id", 1))
    assert plan.sessions[b"local.id"].login == login


def test_patterns_with_a_prefix_come_first():
    bridge = translated(f'{OPEN}{UP}topic a/# out 1 "" site/\ntopic b/# in 1 hub/').options
    assert [one["pattern"] for one in bridge["bridges"]["up"]["topics"]] == [
        "a/#",
        "b/#",
        "meters/#",
    ]


def test_an_outbound_shared_pattern_is_dropped_and_the_others_are_kept():
    translation = translated(f"{OPEN}{UP}topic $share/g/jobs/# out 1")
    assert [(one.directive.name, one.loses) for one in translation.dropped] == [("topic", True)]
    assert [one["pattern"] for one in translation.options["bridges"]["up"]["topics"]] == [
        "meters/#"
    ]


def queued_retained(number, topic, payload, origin=b"device"):
    sizes = pack(">I2xHHH2xBB", len(payload), len(origin), 0, len(topic), 1, 1)
    stored = chunk(2, pack("=qq", number, 0), sizes, origin, topic, payload)
    fields = pack(">HHBBBB", number, len(b"local.id"), 1, QUEUED, 0x10, 1)
    return stored, chunk(3, pack("=q", number), fields, b"local.id")


async def test_imported_retained_deletions_hold_and_remote_values_are_not_sent_back(
    tmp_path, remote
):
    messages, queue = zip(
        queued_retained(1, b"r/theirs", b"old", origin=b"local.id"),
        queued_retained(2, b"r/a", b"old"),
        queued_retained(3, b"r/a", b""),
        queued_retained(4, b"r/b", b""),
        strict=True,
    )

    def write():
        found = translated(f"{OPEN}{UP}remote_clientid id\ntopic r/# both 1")
        content = database(*messages, client(b"local.id", expiry_s=0), *queue)
        source = MosquittoDatabase(io.BytesIO(content), "db")
        with closing(Plan(source, {}, None, 1, by_local_id(found.bridges, []))) as plan:
            plan.make(silent)
            write_store(plan, data, "sqlite", keyring=None, step=silent, when_built=lambda: None)

    data = tmp_path / "sqlite"
    await asyncio.to_thread(write)
    both = {"pattern": "r/#", "direction": "both"}
    backend = OnDisk("sqlite", tmp_path)
    async with gateway(remote, both, backend=backend, version=4, client_id="id") as edge:
        end = await remote.accept(present=True, subscribes=True)
        sent = await end.publishes(3, ack=False)
        assert [(one.topic, one.payload) for one in sent] == [
            (b"r/a", b"old"),
            (b"r/a", b""),
            (b"r/b", b""),
        ]
        for number, topic in enumerate([b"r/a", b"r/a", b"r/b"], 1):  # one was unacknowledged
            end.send(Publish(3, topic, number, b"old"))
            await end.next(Puback)
        assert (dict(edge.core.retained.messages), await dead_letters(edge)) == ({}, [])
        assert bridge(edge).metrics.received == 1  # the two downloaded values are not delivered
