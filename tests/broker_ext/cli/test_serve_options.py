"""How `serve` builds and validates its configuration, and how it writes its log."""

import asyncio
import logging
import re
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from broker_ext.cli.configuration import CannotServe, read_yaml, reserved_ports, serving_config
from broker_ext.cli.log_output import LogWriter, set_up_logging
from broker_ext.config.settings import CONFIG_FILE
from broker_ext.config.validation import BindAddress, parse_bind
from broker_ext.hosting.configuration import ANONYMOUS, PLUGIN, bound
from broker_ext.hosting.start import root_cause
from broker_ext.metrics.events import Events
from storage.system.clock import SystemClock
from tests.support.amqtt_broker import FILE_AUTH_PLUGIN


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:1884", "127.0.0.1", 1884),
        ("127.0.0.1", "127.0.0.1", 1883),
        ("localhost:0", "localhost", 0),
        (" localhost ", "localhost", 1883),
        (":1884", "", 1884),
        ("1884", "", 1884),
        ("[::1]:1884", "::1", 1884),
        ("[::1]", "::1", 1883),
        ("[::]:1884", "::", 1884),
    ],
)
def test_parse_bind_reads(text: str, host: str, port: int) -> None:
    assert parse_bind(text) == BindAddress(host, port)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "empty address"),
        ("127.0.0.1:", "port must be"),
        ("127.0.0.1:mqtt", "port must be"),
        ("127.0.0.1:-1", "port must be"),
        ("127.0.0.1:65536", "port must be"),
        ("127.0.0.1:١٢", "port must be"),
        ("::1:1883", r"in brackets, as in \[::1\]"),
        ("[::1", "IPV6"),
        ("[::1]1883", "IPV6"),
        ("[127.0.0.1]:1883", "not an IPv6 address"),
    ],
)
def test_parse_bind_refuses(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        parse_bind(text)


def test_an_ipv6_address_is_printed_with_brackets_and_given_to_amqtt_without() -> None:
    bind = BindAddress("::1", 1883)
    assert str(bind) == "[::1]:1883"
    assert bind.for_amqtt() == "::1:1883"


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", "localhost"])
def test_loopback_addresses_are_recognized(host: str) -> None:
    assert BindAddress(host, 1883).is_loopback()


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "192.0.2.1", "2001:db8::1"])  # noqa: S104
def test_wildcard_and_public_addresses_are_not_loopback(host: str) -> None:
    assert not BindAddress(host, 1883).is_loopback()


def test_without_a_file_any_user_is_accepted_on_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert serving_config({}) == {
        "listeners": {"default": {"type": "tcp", "bind": "127.0.0.1:1883"}},
        "plugins": {
            ANONYMOUS: {},
            PLUGIN: {"data": str(tmp_path / "amqtt-durable-data"), "admin": True, CONFIG_FILE: ""},
        },
    }


def test_options_override_the_file_and_leave_it_as_it_is(tmp_path: Path) -> None:
    loaded: dict[str, Any] = {
        "listeners": {"default": {"type": "tcp", "bind": "127.0.0.1:1", "max_connections": 5}},
        "plugins": {PLUGIN: {"data": "there", "store": "lmdb", "durability": "fsync"}},
    }
    config = serving_config(
        loaded, data=tmp_path, bind=BindAddress("::1", 2), store="sqlite", durability="os"
    )
    assert config["plugins"][PLUGIN] == {
        "data": str(tmp_path),
        "store": "sqlite",
        "durability": "os",
        "admin": True,
    }
    assert config["listeners"]["default"] == {
        "type": "tcp",
        "bind": "::1:2",
        "max_connections": 5,
    }
    assert loaded["plugins"][PLUGIN]["data"] == "there"
    assert loaded["listeners"]["default"]["bind"] == "127.0.0.1:1"


def test_settings_of_the_file_are_kept_without_a_command_line_option() -> None:
    settings = {"data": "there", "store": "sqlite", "admin": False}
    config = serving_config({"plugins": {PLUGIN: settings}, "sys_interval": 3})
    assert config["plugins"][PLUGIN] == settings
    assert config["sys_interval"] == 3


def test_the_admin_option_overrides_the_address_in_the_file() -> None:
    loaded = {"plugins": {PLUGIN: {"admin": {"bind": "127.0.0.1:1", "token_file": "t"}}}}
    for given, expected in (
        ("127.0.0.1:2", {"bind": "127.0.0.1:2", "token_file": "t"}),
        ("off", False),
        (None, {"bind": "127.0.0.1:1", "token_file": "t"}),
    ):
        assert serving_config(loaded, admin=given)["plugins"][PLUGIN]["admin"] == expected


@pytest.mark.parametrize(
    "plugins",
    [
        pytest.param({f"{FILE_AUTH_PLUGIN}": {"password_file": "x"}}, id="mapping"),
        pytest.param([FILE_AUTH_PLUGIN], id="list of names"),
        pytest.param([{FILE_AUTH_PLUGIN: {"password_file": "x"}}], id="list of mappings"),
        pytest.param({FILE_AUTH_PLUGIN: None}, id="without settings"),
    ],
)
def test_a_file_with_authentication_gets_our_plugin_and_may_listen_anywhere(plugins: Any) -> None:
    config = serving_config({"plugins": plugins}, bind=BindAddress("", 1883))
    assert list(config["plugins"]) == [FILE_AUTH_PLUGIN, PLUGIN]
    assert [str(bind) for _, bind in bound(config["listeners"])] == [":1883"]


def test_times_of_amqtt_may_have_a_unit() -> None:
    assert serving_config({"session_expiry_interval": "7d"})["session_expiry_interval"] == 604_800


@pytest.mark.parametrize("host", ["", "0.0.0.0", "::", "192.0.2.1"])  # noqa: S104 - it is refused
def test_a_public_listener_without_authentication_is_refused(host: str) -> None:
    with pytest.raises(CannotServe, match="without authentication: give a --config"):
        serving_config({}, bind=BindAddress(host, 1883))


def test_every_listener_of_the_file_must_be_on_loopback() -> None:
    loaded = {"listeners": {"default": {}, "web": {"type": "ws", "bind": ":8080"}}}
    with pytest.raises(CannotServe, match="refusing to listen on :8080"):
        serving_config(loaded)


def test_a_plugin_that_does_not_authenticate_is_no_authentication() -> None:
    loaded: dict[str, Any] = {"plugins": {"amqtt.plugins.logging_amqtt.EventLoggerPlugin": {}}}
    assert ANONYMOUS in serving_config(loaded)["plugins"]
    with pytest.raises(CannotServe, match="without authentication"):
        serving_config(loaded, bind=BindAddress("", 1883))


@pytest.mark.parametrize("old", ["auth", "topic-check"])
def test_the_old_sections_that_amqtt_would_ignore_are_refused(old: str) -> None:
    with pytest.raises(CannotServe, match=f"old '{old}' section"):
        serving_config({old: {"plugins": ["auth_file"]}})


@pytest.mark.parametrize(
    ("loaded", "why"),
    [
        ({"plugins": "name"}, "'plugins' must map"),
        ({"plugins": [1]}, "'plugins' must map"),
        ({"plugins": {PLUGIN: "data"}}, "settings of plugin"),
        ({"plugins": {"no_such_module.Plugin": {}}}, "cannot import plugin"),
        ({"listeners": ["default"]}, "'listeners' must map"),
        ({"listeners": {"default": "127.0.0.1"}}, "'listeners' must map"),
        ({"listeners": {"default": {"bind": "127.0.0.1:x"}}}, "port must be"),
    ],
)
def test_malformed_plugins_and_listeners_are_refused(loaded: dict[str, Any], why: str) -> None:
    with pytest.raises(CannotServe, match=why):
        serving_config(loaded)


def test_a_listener_without_a_socket_needs_no_loopback() -> None:
    loaded: dict[str, Any] = {"listeners": {"default": {"type": "external"}, "off": {"bind": None}}}
    assert list(bound(serving_config(loaded)["listeners"])) == []


def test_port_0_is_a_free_port_on_which_a_server_can_listen() -> None:
    config = serving_config({}, bind=BindAddress("127.0.0.1", 0))
    with reserved_ports(config):
        ((kind, bind),) = bound(config["listeners"])
        assert kind == "tcp"
        assert bind.port > 0
        socket.create_server(bind).close()


@pytest.mark.linux("other systems cannot listen on a reserved port")
def test_no_other_socket_gets_the_chosen_port_before_the_broker_listens() -> None:
    config = serving_config({}, bind=BindAddress("127.0.0.1", 0))
    with socket.socket() as other, reserved_ports(config):
        ((_, bind),) = bound(config["listeners"])
        with pytest.raises(OSError, match="in use"):
            other.bind(bind)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("plugins: [", "is not YAML"),
        ("- 1", "is a list, not a mapping"),
        ("# empty", "is empty, not a"),
        ("\x00", "is not YAML"),
    ],
)
def test_read_yaml_refuses(tmp_path: Path, text: str, why: str) -> None:
    file = tmp_path / "broker.yaml"
    file.write_text(text)
    with pytest.raises(CannotServe, match=why) as caught:
        read_yaml(file)
    assert "\n" not in str(caught.value)


def test_a_file_that_is_missing_is_refused(tmp_path: Path) -> None:
    with pytest.raises(CannotServe, match="No such file"):
        read_yaml(tmp_path / "missing.yaml")


def test_root_cause_is_the_innermost_and_one_line() -> None:
    inner = OSError(98, "address already in use")
    outer = RuntimeError("wrapped")
    outer.__cause__ = inner
    assert root_cause(outer) == "address already in use"
    assert root_cause(ValueError("two\n  lines")) == "two lines"
    assert root_cause(KeyError("default")) == "KeyError 'default'"
    assert root_cause(FileNotFoundError(2, "No such file", "/x")) == "/x: No such file"
    assert root_cause(RuntimeError()) == "RuntimeError"


@pytest.mark.parametrize(
    ("loaded", "told"),
    [
        ({"listenrs": {}}, "has no option 'listenrs'; did you mean 'listeners'?"),
        ({"listeners": {"default": {"type": "tpc"}}}, "listener 'default': type is 'tpc'; it must"),
        ({"listeners": {"a": {"bnd": ":1"}}}, "listener 'a' has no option 'bnd'; did you mean 'bi"),
        ({"session_expiry_interval": "soon"}, "is 'soon'; it must be whole seconds, or a time"),
        ({"listeners": {"default": {"ssl": True}}}, "listener 'default': ssl needs a certfile"),
    ],
)
def test_errors_in_amqtts_own_options_name_the_option(loaded: dict[str, Any], told: str) -> None:
    with pytest.raises(CannotServe) as refused:
        serving_config(loaded)
    assert told in str(refused.value)


def test_the_log_lines_of_one_turn_of_the_loop_are_written_together() -> None:
    written: list[str] = []
    writer = LogWriter()
    writer.stream = SimpleNamespace(write=written.append, flush=lambda: None)  # type: ignore[assignment]

    def say(text: str) -> None:
        writer.handle(logging.makeLogRecord({"msg": text}))

    async def turns() -> None:
        say("one")
        say("two")
        assert not written
        await asyncio.sleep(0)
        assert written == ["one\ntwo\n"]
        say("three")
        await asyncio.to_thread(say, "four")
        say("five")

    asyncio.run(turns())
    writer.flush()  # as logging does at the end of the process
    say("six")
    assert "".join(written).split() == ["one", "two", "three", "four", "five", "six"]


@pytest.mark.parametrize("name", ["", "amqtt_durable", "amqtt_durable.events"])
async def test_an_event_is_the_same_line_with_and_without_another_handler(
    name, monkeypatch, capsys
) -> None:
    for flag in ("logThreads", "logProcesses", "logMultiprocessing"):
        monkeypatch.setattr(logging, flag, getattr(logging, flag))
    monkeypatch.setattr("atexit.register", lambda _: None)
    root, ours = logging.getLogger(), logging.getLogger("amqtt_durable")
    levels, records = (root.level, ours.level), []
    other = logging.StreamHandler()
    other.emit = records.append
    events = Events(SystemClock())
    with monkeypatch.context() as patched:
        patched.setattr(root, "handlers", [])
        set_up_logging(None, shard=3)
        events.add("connected", b"a", session="new")
        logger = logging.getLogger(name)
        patched.setattr(logger, "handlers", [*logger.handlers, other])
        events.add("connected", b"a", session="new")
        await asyncio.sleep(0)
    root.setLevel(levels[0])
    ours.setLevel(levels[1])
    line = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} INFO amqtt_durable.events \[shard 3\]: "
    assert re.fullmatch(
        f"({line}connected client='a' session='new'\n){{2}}", capsys.readouterr().err
    )
    assert [record.event.number for record in records] == [2]


def test_a_closed_or_missing_log_stream_raises_nothing_in_the_event_loop(tmp_path: Path) -> None:
    closed = (tmp_path / "log").open("w")
    closed.close()
    faults: list[dict[str, Any]] = []

    async def say() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
        for stream in (None, closed):  # as when the process began without stderr
            writer = LogWriter()
            writer.stream = stream  # type: ignore[assignment]
            writer.handle(logging.makeLogRecord({"msg": "a line"}))
            await asyncio.sleep(0)

    asyncio.run(say())
    assert not faults
