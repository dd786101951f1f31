"""Which empty values are refused, and which values cause a warning."""

import re

import pytest

from broker_ext.cluster.node_options import options_of
from broker_ext.config.review import review_options
from broker_ext.config.settings import CONFIG_FILE, read_settings
from broker_ext.config.yaml_file import our_options, read_config

SINK = "sinks: {s: {type: bridge, filters: [a], host: h, tls: %s}}"
LISTENER = "access: {acl_file: acl, listeners: {default: {%s}}}"
HOOK = "sinks:\n   s:\n    type: webhook\n    filters: [a]\n    url: http://h\n    %s:\n     %s"
OVERRIDE = "access:\n   password_file: users\n   %s\n   listeners:\n    a:\n     %s"
SECOND_PORT = "\nlisteners:\n default: {%s}\n a:\n  %s"
UNSET = "${UNSET:-}"


@pytest.fixture
def start(tmp_path):
    """Returns a function that reviews the options in some YAML, as a start does."""

    def start(options):
        file = tmp_path / "broker.yaml"
        file.write_text(
            f"plugins:\n broker_ext.DurableSessionPlugin:\n  expand_env: true\n  {options}"
        )
        config = read_config(file)
        settings = read_settings(our_options(config) | {"data": tmp_path})
        review_options(settings, config.get("listeners", {}))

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
        (LISTENER, "acl_file: false", "acl_file: ''", "access.listeners.default.acl_file"),
        (LISTENER, "jwt: false", "jwt: null", "access.listeners.default.jwt"),
        (LISTENER, "client_ids: false", "client_ids: {}", "access.listeners.default.client_ids"),
        ("seal_key_file: %s", "${UNSET:-false}", UNSET, "seal_key_file"),
        (LISTENER, "", "acl_file: '${UNSET:-}'", "access.listeners.default.acl_file"),
        (SINK, "true", "", "sinks.s.tls"),
        (SINK, "{}", "", "sinks.s.tls"),
        (SINK % "{ca_file: %s}", "ca", "''", "sinks.s.tls.ca_file"),
    ],
)
def test_an_empty_value_is_refused(start, template, value, empty, path):
    with pytest.raises(ValueError, match=f"^{re.escape(path)} is empty.*remove its line"):
        start(template % empty)
    start(template % value)


@pytest.mark.parametrize(
    "options",
    [
        "access: {}",
        SINK % "false",
        SINK % "{ca_file: '', ca_path: cas}",
        "seal_key_file: ''\n  seal_key_env: KEYS",
        SECOND_PORT % ("", "ssl: false"),
        SECOND_PORT % ("ssl: true", f"ssl: {UNSET}"),
        OVERRIDE % ("allow_anonymous: false", f"allow_anonymous: {UNSET}"),
        HOOK % ("headers", f"Site: {UNSET}"),
        "max_age: 7s",
        "max_age: 86400",
        "max_bytes: 0.01KB",
        "max_bytes: 0",
    ],
)
def test_a_deliberate_value_is_accepted_without_a_warning(start, caplog, options):
    start(options)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("option", "read_as"), [("max_age: 7", "7 seconds"), ("max_bytes: '10'", "10 bytes")]
)
def test_a_warning_says_how_a_small_number_was_read(start, caplog, option, read_as):
    start(option)
    assert f"has no unit, so it is read as {read_as}," in caplog.text


def test_a_node_announces_only_its_options_to_the_cluster():
    settings = read_settings({"max_age": 7, "seal_key_file": "", CONFIG_FILE: "/etc/node-a.yaml"})
    assert options_of(settings) == {"max_age_s": 7}
