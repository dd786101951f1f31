"""Which changes of a configuration are refused, and which values cause a warning."""

import re
import socket

import pytest
from amqtt.errors import BrokerError
from broker_ext.config.protections import RECORD, remember_protections, review_options

from broker_ext import DurableBroker
from broker_ext.cluster.node_options import options_of
from broker_ext.config.settings import read_settings
from broker_ext.config.yaml_file import our_options, read_config

SINK = "sinks: {s: {type: bridge, filters: [a], host: h, tls: %s}}"
LISTENER = "access: {acl_file: acl, listeners: {default: {%s}}}"
HOOK = "sinks:\n   s:\n    type: webhook\n    filters: [a]\n    url: http://h\n    %s:\n     %s"
OVERRIDE = "access:\n   password_file: users\n   %s\n   listeners:\n    a:\n     %s"
SECOND_PORT = "\nlisteners:\n default: {%s}\n a:\n  %s"
UNSET = "${UNSET:-}"


@pytest.fixture
def start(tmp_path):
    """Returns a function that reviews and records the options in some YAML, as a start does."""

    def start(options):
        file = tmp_path / "broker.yaml"
        file.write_text(
            f"plugins:\n broker_ext.DurableSessionPlugin:\n  expand_env: true\n  {options}"
        )
        config = read_config(file)
        settings = read_settings(our_options(config) | {"data": tmp_path})
        review_options(settings, config.get("listeners", {}))
        remember_protections(settings, config.get("listeners", {}))

    return start


@pytest.mark.parametrize(
    ("template", "value", "empty", "path"),
    [
        ("access: {acl_file: %s}", "acl", "''", "access.acl_file"),
        ("access: {acl_file: %s}", "acl", "'${UNSET:-}'", "access.acl_file"),
        ("access:\n   acl_file: %s", "acl", "${UNSET:-}", "access.acl_file"),
        ("access: {allow_anonymous: %s}", "false", "", "access.allow_anonymous"),
        ("access: %s", "{acl_file: acl}", "", "access"),
        ("access: {listeners: %s}", "{a: {require_certificate: true}}", "", "access.listeners"),
        ("access: {listeners: {a: {acl_file: %s}}}", "acl", "''", "access.listeners.a.acl_file"),
        ("admin: {token_file: %s}", "token", "' '", "admin.token_file"),
        (
            OVERRIDE % ("acl_file: wide", "acl_file: %s"),
            "acl",
            UNSET,
            "access.listeners.a.acl_file",
        ),
        (OVERRIDE % ("", "password_file: %s"), "few", UNSET, "access.listeners.a.password_file"),
        (
            OVERRIDE % ("allow_anonymous: true", "allow_anonymous: %s"),
            "false",
            UNSET,
            "access.listeners.a.allow_anonymous",
        ),
        (SECOND_PORT % ("", "ssl: %s"), "true", UNSET, "listeners.a.ssl"),
        (SECOND_PORT % ("", "ssl: %s"), "true", "", "listeners.a.ssl"),
        (SECOND_PORT % ("cafile: wide", "cafile: %s"), "ca", UNSET, "listeners.a.cafile"),
        (HOOK % ("header_files", "Login: %s"), "file", UNSET, "sinks.s.header_files.Login"),
        (HOOK % ("headers", "X-Api-Key: %s"), "k", UNSET, "sinks.s.headers.X-Api-Key"),
        (LISTENER, "acl_file: own", "acl_file: '${UNSET:-}'", "access.listeners.default.acl_file"),
        (LISTENER, "", "acl_file: '${UNSET:-}'", "access.listeners.default.acl_file"),
        (SINK, "true", "", "sinks.s.tls"),
        (SINK, "{}", "", "sinks.s.tls"),
        (SINK % "{ca_file: %s}", "ca", "''", "sinks.s.tls.ca_file"),
    ],
)
def test_an_empty_value_is_refused_only_after_a_run_with_a_value(
    start, caplog, template, value, empty, path
):
    start(template % empty)
    start(template % empty)
    start(template % value)
    assert [line.partition(",")[0] for line in caplog.messages] == [f"{path} is empty"] * 2
    for _ in range(2):
        with pytest.raises(ValueError, match=f"^{re.escape(path)} is empty.*remove its line"):
            start(template % empty)
    start("")
    start(template % empty)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("access: {acl_file: acl}", "access: {}"),
        (SINK % "true", SINK % "false"),
        (SINK % "{ca_file: ca, ca_path: ''}", SINK % "{ca_file: '', ca_path: cas}"),
        (LISTENER % "", LISTENER % "acl_file: ''"),
        ("seal_key_file: keys", "seal_key_file: ''\n  seal_key_env: KEYS"),
        (SECOND_PORT % ("", "ssl: true"), SECOND_PORT % ("", "ssl: false")),
        (SECOND_PORT % ("", "ssl: true"), SECOND_PORT % ("ssl: true", f"ssl: {UNSET}")),
        (
            OVERRIDE % ("", "allow_anonymous: false"),
            OVERRIDE % ("allow_anonymous: false", f"allow_anonymous: {UNSET}"),
        ),
        (HOOK % ("headers", "Site: a"), HOOK % ("headers", f"Site: {UNSET}")),
        ("max_age: 7s", "max_age: 86400"),
        ("max_bytes: 0.01KB", "max_bytes: 0"),
    ],
)
def test_a_deliberate_change_causes_no_warning(start, caplog, before, after):
    start(before)
    start(after)
    assert caplog.messages == []


def test_a_section_that_protected_nothing_may_become_blank(start, caplog):
    start("access: {acl_file: '', allow_anonymous: true}")
    start("access:")
    assert "access is empty" in caplog.text


def test_a_listeners_own_file_does_not_turn_into_an_exemption(start):
    start(LISTENER % "acl_file: strict")
    with pytest.raises(ValueError, match="remove the line, start the broker once"):
        start(LISTENER % "acl_file: ''")
    start(LISTENER % "")
    start(LISTENER % "acl_file: ''")


@pytest.mark.parametrize(
    ("option", "read_as"), [("max_age: 7", "7 seconds"), ("max_bytes: '10'", "10 bytes")]
)
def test_a_warning_says_how_a_small_number_was_read(start, caplog, option, read_as):
    start(option)
    assert f"has no unit, so it is read as {read_as}," in caplog.text


def test_a_variable_does_not_exempt_a_listener_that_had_no_section(start):
    start("access: {acl_file: acl}\nlisteners: {default: {}}")
    with pytest.raises(ValueError, match="write a literal"):
        start(LISTENER % "acl_file: '${UNSET:-}'")


async def test_only_a_successful_start_changes_the_record(tmp_path):
    record = tmp_path / RECORD
    record.write_text('["access.acl_file"]')
    with socket.create_server(("127.0.0.1", 0)) as taken:
        broker = DurableBroker(tmp_path, bind=f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises((BrokerError, OSError), match="in use"):
            async with broker:
                pass
    assert "acl_file" in record.read_text()
    async with DurableBroker(tmp_path, bind="127.0.0.1:0"):
        assert "acl_file" not in record.read_text()


def test_a_damaged_record_is_reported_and_replaced(start, caplog, tmp_path):
    (tmp_path / RECORD).write_bytes(b'["\xff')
    start("access: {acl_file: acl}")
    assert "cannot be read" in caplog.text
    assert (tmp_path / RECORD).read_text() == '["access.acl_file"]\n'


def test_a_record_that_cannot_be_written_does_not_stop_the_start(start, caplog, tmp_path):
    (tmp_path / f"{RECORD}.new").mkdir()
    start("access: {acl_file: acl}")
    assert "cannot be written" in caplog.text


def test_a_node_announces_only_its_options_to_the_cluster():
    assert options_of(read_settings({"max_age": 7, "seal_key_file": ""})) == {"max_age_s": 7}
