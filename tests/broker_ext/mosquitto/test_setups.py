"""The import of typical Mosquitto set-ups: containers, plugins, limits and unusual input."""

import stat
from contextlib import closing
from pathlib import Path
from struct import pack

import pytest
import yaml

from broker_ext.access.acl import read_acl
from broker_ext.access.hashes import Hashes
from broker_ext.access.passwords import PasswordFile
from broker_ext.config.settings import Settings, read_settings
from broker_ext.mosquitto.conf import read_conf
from broker_ext.mosquitto.translate import CIPHERS, SYS_PLUGIN
from broker_ext.mosquitto.volumes import Volumes
from broker_ext.wire import Publish, Pubrel
from broker_ext.wire.fields import binary, variable_length
from broker_ext.wire.properties import PROPERTIES_MAX, read_forwarded
from tests.broker_ext.access.deployment import users, write
from tests.broker_ext.mosquitto import dynsec
from tests.broker_ext.mosquitto.persistence import (
    chunk,
    client,
    database,
    imported,
    message,
    planned,
    queued,
    subscribed,
)
from tests.broker_ext.mosquitto.translation import OPEN, _in_its_folder, access, said, translated
from tests.support.ports import free_port
from tests.support.processes import run, serving
from tests.support.remote import Remote

pytestmark = pytest.mark.thorough

__all__ = ["_in_its_folder"]

PASSWORDS = "/usr/lib/mosquitto_password_file.so\nplugin_opt_password_file /passwd\n"
RULES = "/usr/lib/mosquitto_acl_file.so\nplugin_opt_acl_file /acl\n"
DYNSEC = "plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file dynsec.json\n"


# -------------------------------------------------------------------------------------- containers


def test_volumes_map_every_path_of_a_container(tmp_path):
    for folder in ("config/conf.d", "state"):
        Path(folder).mkdir(parents=True)
    write("secret", users("alice"))
    write("config/acl", "topic #")
    write("config/conf.d/a.conf", "acl_file mosquitto/config/acl\npassword_file /run/passwd")
    write("state/mosquitto.db", database(client(b"a")))
    write(
        "config/mosquitto.conf",
        f"listener {free_port()} 127.0.0.1\npersistence true\n"
        "persistence_location /mosquitto/data/\ninclude_dir /mosquitto/config/conf.d",
    )
    command = "import-mosquitto", "config/mosquitto.conf", "--data", "data"
    assert "--volume HOST:CONTAINER" in run(*command).err
    volumes = [".:/mosquitto", "./state:/mosquitto/data/", "secret:/run/passwd:ro"]
    ended = run(*command, *(f"--volume={volume}" for volume in volumes))
    assert "1 sessions" in ended.out, ended
    assert "change `bind`" in ended.out
    config = yaml.safe_load(Path("broker.yaml").read_text())
    assert config["plugins"]["broker_ext.DurableSessionPlugin"]["access"]["listeners"] == {
        "default": {
            "password_file": f"{tmp_path}/secret",
            "acl_file": f"{tmp_path}/config/acl",
            "allow_anonymous": False,
        }
    }


@pytest.mark.parametrize("is_on_the_host", [False, True])
def test_an_included_file_may_be_a_volume_of_its_own(is_on_the_host):
    write("open.conf", "allow_anonymous true")
    volumes = ["open.conf:/mosquitto/more/b.conf"]
    if is_on_the_host:
        Path("more").mkdir()
        write("more/a.conf", "max_qos 1")
        volumes.append("more:/mosquitto/more")
    found = read_conf(write("main.conf", "include_dir /mosquitto/more"), Volumes.parse(volumes))
    expected = ["max_qos", "allow_anonymous"] if is_on_the_host else ["allow_anonymous"]
    assert [directive.name for directive in found] == expected


def test_a_role_with_a_placeholder_is_named_since_2_0_ignores_it():
    roles = [dynsec.role("own", (dynsec.SEND, "doors/%u")), dynsec.role("all", (dynsec.SEND, "a"))]
    write("dynsec.json", dynsec.content([dynsec.user("guest", "own", "all")], roles))
    (note,) = [one for one in translated(f"listener 1\n{DYNSEC}").notes if "%u" in one]
    assert "role 'own'" in note


def test_a_volume_maps_whole_levels_only():
    assert Volumes.parse([".:/mosquitto"]).on_host("/mosquitto2/a") == Path("/mosquitto2/a")


@pytest.mark.parametrize("volume", [".", ":/a", ".:a", "named:/a"])
def test_a_wrong_volume_is_named(volume):
    with pytest.raises(ValueError, match=f"--volume {volume}: "):
        Volumes.parse([volume])


# ----------------------------------------------------------------------------------------- plugins

BOTH = {"password_file": "/passwd", "acl_file": "/acl", "allow_anonymous": False}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"plugin {PASSWORDS}listener 1\nglobal_plugin {RULES}listener 2", [BOTH, BOTH]),
        (f"plugin {PASSWORDS}acl_file /acl", [BOTH]),
        (
            f"per_listener_settings true\n{OPEN}listener 2\nplugin {PASSWORDS}plugin {RULES}",
            [{"allow_anonymous": True}, BOTH],
        ),
        (
            (
                f"plugin_load p {PASSWORDS}plugin_load r {RULES}listener 1\nplugin_use p\n"
                "plugin_use r\nlistener 2\nlistener_allow_anonymous true"
            ),
            [BOTH, {"allow_anonymous": True}],
        ),
    ],
)
def test_the_password_and_acl_plugins_apply_to_their_listeners(text, expected):
    found = translated(text)
    assert (access(found), found.dropped) == (expected, [])


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"password_file /other\nplugin {PASSWORDS}", "one password file and one ACL"),
        (f"acl_file /acl\n{DYNSEC}", "one password file and one ACL"),
        ("plugin mosquitto_acl_file.so", "plugin_opt_acl_file is missing"),
        ("plugin mosquitto_persist_sqlite.so", "messages would be lost"),
        ("auth_plugin go-auth.so\nauth_opt_backends files", "do not run here"),
    ],
)
def test_a_plugin_that_cannot_be_translated_stops_the_import(text, reason):
    (stopping,) = (one for one in translated(OPEN + text).dropped if one.widens or one.loses)
    assert reason in stopping.reason


async def test_users_of_dynamic_security_log_in_and_keep_their_rights():
    rules = dynsec.role("r", (dynsec.SEND, "own/%u"), (dynsec.PATTERN, "own/#"))
    write("dynsec.json", dynsec.content([dynsec.user("alice", "r", clientid="a")], [rules]))
    port, more = free_port(), f"allow_anonymous false\n{DYNSEC}"
    stopped = imported(port, database(), more=more)
    assert "dynsec.json: clientid: 1 users, such as 'alice'" in stopped.out
    assert "--drop clientid" in stopped.err
    assert imported(port, database(), "--drop", "clientid", "--dry-run", more=more).code == 0
    assert not [*Path().glob("broker.*")]  # noqa: ASYNC240
    write("broker.acl", "another file")
    assert "broker.acl exists" in imported(port, database(), "--drop", "clientid", more=more).err
    flags = "--drop", "clientid", "--output", "new/broker.yaml"
    assert imported(port, database(), *flags, more=more).code == 0
    assert stat.S_IMODE(Path("new/broker.passwd").stat().st_mode) == 0o600  # noqa: ASYNC240
    with serving("--config", "new/broker.yaml"), closing(Remote(port)) as broker:
        alice = await broker.connect(b"a", user=b"alice", password=b"pw")
        await alice.subscribe(b"#")
        await alice.deliver(b"own/bob", b"forged")
        alice.publish(b"own/alice", b"own", qos=0)
        assert await alice.payloads(1) == [b"own"]


# ------------------------------------------------------------------------ differences are reported


@pytest.mark.parametrize(
    ("line", "option", "value"),
    [
        ("max_queued_messages 8192", "max_queued_messages", 65_000),
        ("max_queued_messages 90000", "max_queued_messages", 90_000),
        ("max_queued_messages 0", "max_queued_messages", Settings().max_held_messages),
        ("max_queued_messages 20000000", "max_held_messages", 20_000_000),
        ("max_queued_bytes 99000000", "max_queued_bytes", 128 << 20),
        ("max_queued_bytes 199000000", "max_queued_bytes", 199_000_000),
        ("queue_qos0_messages true", "queue_qos0", True),
    ],
)
def test_a_queue_limit_is_carried_over_and_its_difference_named(line, option, value):
    found = translated(OPEN + line)
    assert getattr(read_settings(found.options), option) == value
    assert f"mosquitto.conf:3: {line.split()[0]}: " in said(found)


def test_sys_topics_are_on_unless_they_were_off():
    assert translated(OPEN).plugins == {SYS_PLUGIN: {"sys_interval": 10}}
    assert "health check" in said(translated(OPEN))
    assert translated(OPEN + "sys_interval 0").plugins == {}


@pytest.mark.parametrize(("line", "ciphers"), [("", CIPHERS), ("ciphers AES128", "AES128")])
def test_a_tls_listener_keeps_its_ciphers(line, ciphers):
    found = translated(f"{OPEN}listener 2\ncertfile /c\nkeyfile /k\n{line}")
    assert [one.get("ciphers") for one in access(found)] == [None, ciphers]
    assert "except DHE" in said(found)


@pytest.mark.parametrize(
    ("line", "is_named"),
    [
        ("pattern write $events/units/%u/readings", True),
        ("topic readwrite $events/#", True),
        ("topic\t$events/#", True),
        ("topic write $eventsource/a", False),
        ("topic write $aws/a", False),
        ("topic read $events/#", False),
        ("topic deny $events/#", False),
        ("topic a/$state", False),
        ("user $events", False),
        ("topic $SYS/#", False),
        ("pattern write $SYS/broker/connection/%c/state", False),
        ("topic $share/#", False),
        ("topic $CONTROL/#", False),
    ],
)
def test_a_line_that_lets_clients_publish_to_a_reserved_topic_is_named(line, is_named):
    write("acl", f"topic #\n{line}\n")
    assert ("acl:2: this broker drops" in said(translated(OPEN + "acl_file acl"))) == is_named


def test_a_role_that_lets_clients_publish_to_a_reserved_topic_is_named():
    rules = [(dynsec.SEND, topic) for topic in ("!$shard/#", "$events/#", "$CONTROL/#")]
    role = dynsec.role("unit", *rules, (dynsec.RECEIVE, "$shadow/#"))
    write("dynsec.json", dynsec.content([dynsec.user(name, "unit") for name in "ab"], [role]))
    notes = [note for note in translated(OPEN + DYNSEC).notes if "this broker drops" in note]
    assert [note.partition(": ")[0] for note in notes] == ["role 'unit', '$events/#'"]


def test_patterns_that_mosquitto_2_1_reads_otherwise_are_named():
    write("acl", "topic a-%c\npattern read a/%u/#\npattern write a-%c/#\npattern %c\n")
    notes = [note for note in translated(OPEN + "acl_file acl").notes if "2.1" in note]
    assert [note.partition(": ")[0].rpartition("/")[2] for note in notes] == ["acl", "acl:3"]


# ---------------------------------------------------------------------------------- unusual input


def test_a_comment_may_be_in_any_code_page():
    comment = "# Küche\n".encode("cp1252")
    assert translated(comment + b"listener 1 " + comment).listeners["default"]["bind"] == ":1"
    passwd = write("passwd", comment + users("a").encode())
    assert PasswordFile(passwd, Hashes()).users.keys() == {"a"}
    assert read_acl(write("acl", comment + b"pattern a")).patterns


@pytest.mark.parametrize("line", ["acl_file /Küche", "acl_file /a #ü", "listener 1 Küche"])
def test_a_value_in_another_code_page_is_refused(line):
    with pytest.raises(ValueError, match=r"mosquitto\.conf:3: .*not UTF-8"):
        translated((OPEN + line).encode("cp1252"))


def test_a_listener_that_admits_nobody_is_left_out():
    found = translated(f"per_listener_settings true\nlistener 2\nallow_anonymous false\n{OPEN}")
    assert ([one["bind"] for one in found.listeners.values()], found.closed) == ([":1"], [])
    assert ":2 admits no client" in said(found)


CONTENT_TYPE = b"\x03" + binary(b"text/plain")
TAG = b"\x26" + binary(b"a") + binary(b"b")


def with_properties(encoded):
    stored = chunk(2, message(1, b"t")[8:], variable_length(len(encoded)), encoded)
    return planned(database(stored, client(b"a"), queued(b"a", 1)))


@pytest.mark.parametrize(
    "invalid",
    [b"\x08" + binary(b"reply/#"), b"\x08" + binary(b""), b"\x01\x02", CONTENT_TYPE],
    ids=["wildcard", "empty", "format 2", "twice"],
)
def test_a_message_loses_only_its_invalid_property(invalid):
    plan, (entry,), _ = with_properties(TAG + CONTENT_TYPE + invalid + TAG)
    assert (entry.payload, entry.properties) == (b"1", TAG + CONTENT_TYPE + TAG)
    assert +plan.left_out == {"invalid properties of messages": 1}


def test_properties_beyond_the_limit_are_counted_and_damaged_ones_refused():
    plan, (entry,), _ = with_properties(TAG * (PROPERTIES_MAX + 2))
    assert len(read_forwarded(entry.properties).pairs) == PROPERTIES_MAX
    assert +plan.left_out == {"invalid properties of messages": 2}
    for damaged in (TAG[:-1], b"\x7f"):
        with pytest.raises(ValueError, match="damaged at offset"):
            with_properties(damaged)


def sent(name, number, packet_id, state):
    return chunk(3, pack("=q", number), pack(">HHBBBB", packet_id, len(name), 2, state, 0, 1), name)


async def test_rows_of_overlapping_subscriptions_are_merged_unless_they_were_sent():
    awaits_pubrec, awaits_pubcomp = 5, 9
    chunks = [message(number, b"a/b", qos=2) for number in (1, 2)]
    for name in (b"offline", b"busy"):
        chunks += [client(name), subscribed(name, b"a/#"), subscribed(name, b"a/+", 2)]
    chunks += [queued(b"offline", number, qos) for number in (1, 2) for qos in (1, 2)]
    chunks += [sent(b"busy", 1, 7, awaits_pubcomp), sent(b"busy", 1, 8, awaits_pubcomp)]
    chunks += [sent(b"busy", 2, 9, awaits_pubrec), sent(b"busy", 2, 10, awaits_pubrec)]
    port = free_port()
    ended = imported(port, database(*chunks))
    assert "left out: 2 duplicates from overlapping subscriptions" in ended.out, ended
    with serving("--config", "broker.yaml"), closing(Remote(port)) as broker:
        offline = await broker.resume(b"offline")
        got = [(one.payload, one.qos, one.dup) for one in await offline.publishes(2)]
        assert got == [(b"1", 2, False), (b"2", 2, False)]
        busy = await broker.resume(b"busy")
        assert [(await busy.next(Pubrel)).packet_id for _ in range(2)] == [7, 8]
        again = [await busy.next(Publish) for _ in range(2)]
        assert [(one.packet_id, one.retain) for one in again] == [(9, False), (10, False)]
