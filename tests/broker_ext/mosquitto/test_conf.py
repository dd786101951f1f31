"""The translation of mosquitto.conf, which lists each directive that it drops."""

from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from broker_ext.access.identities import may_use_client_id
from broker_ext.config.access import access_settings
from broker_ext.config.settings import read_settings
from broker_ext.mosquitto import conf, directives
from broker_ext.mosquitto.translate import translate
from tests.broker_ext.access.deployment import deployed, users, write
from tests.broker_ext.mosquitto.translation import access

pytestmark = pytest.mark.thorough

SECURE = """\
per_listener_settings true
persistence true
persistence_location /var/lib/my mosquitto
persistent_client_expiration 2m
listener 8883 # devices
cafile /ca.pem
certfile /cert.pem
keyfile /key.pem
crlfile /crl.pem
tls_version tlsv1.3
require_certificate true
use_identity_as_username true
acl_file /acl
listener 9001 ::1
protocol websockets
max_connections 5
password_file /passwd
"""


@pytest.fixture
def translated(tmp_path):
    def run(text, encoding="utf-8", **options):
        (tmp_path / "mosquitto.conf").write_bytes(text.encode(encoding))
        return translate(conf.read_conf(tmp_path / "mosquitto.conf"), **options)

    return run


def test_each_listener_keeps_its_own_security(translated):
    found = translated(SECURE)
    web, devices = found.listeners.values()
    assert web == {"type": "ws", "bind": "[::1]:9001", "max_connections": 5, "ssl": False}
    assert (devices["type"], devices["bind"], devices["cafile"]) == ("tcp", ":8883", "/ca.pem")
    assert access(found) == [
        {"password_file": "/passwd", "allow_anonymous": False},
        {
            "acl_file": "/acl",
            "allow_anonymous": False,
            "require_certificate": True,
            "user_from": "cn",
            "crl_file": "/crl.pem",
            "min_tls_version": "1.3",
        },
    ]
    assert found.config()["session_expiry_interval"] == 60 * 86_400
    assert found.database == Path("/var/lib/my mosquitto/mosquitto.db")
    assert found.dropped == []
    assert read_settings(found.options).max_inflight == 20
    assert not read_settings(found.options).control_characters


def test_security_is_global_without_per_listener_settings(translated):
    found = translated("listener 1\nlistener_allow_anonymous true\nlistener 2\npassword_file /p")
    assert access(found) == [{"password_file": "/p", "allow_anonymous": x} for x in (True, False)]


@pytest.mark.parametrize(
    ("text", "is_version_1", "bind", "is_open"),
    [
        ("", False, "localhost:1883", True),
        ("password_file /p", False, "localhost:1883", False),
        ("port 1884", False, ":1884", False),
        ("listener 1\nsocket_domain ipv4", False, "0.0.0.0:1", False),
        ("", True, ":1883", True),
        ("bind_address 127.0.0.2\npassword_file /p", True, "127.0.0.2:1883", False),
    ],
)
def test_the_defaults_are_mosquittos(translated, text, is_version_1, bind, is_open):
    found = translated(text, is_version_1=is_version_1)
    assert [one["bind"] for one in found.listeners.values()] == [bind]
    assert access(found)[0]["allow_anonymous"] is is_open


def test_included_files_are_read_in_order_and_end_their_listeners(translated, tmp_path):
    (folder := tmp_path / "conf.d").mkdir()
    (folder / "a.conf").write_text("listener 1\nallow_anonymous true")
    (folder / "B.conf").write_text("allow_anonymous false\nmax_connections 3")
    (folder / "c.conf.bak").write_text("allow_anonymous true")
    found = translated(f"include_dir {folder}")
    assert access(found) == [{"allow_anonymous": False}]
    assert {one.directive.name for one in found.dropped} == {"allow_anonymous", "max_connections"}


@pytest.mark.parametrize(
    ("line", "widens"),
    [
        ("plugin /dynamic_security.so", [True]),
        ("mount_point tenant/", [True]),
        ("use_username_as_clientid true", [True]),
        ("clientid_prefixes %u-", [True]),
        ("clientid_prefixes a*", [True]),
        ("require_certificate true", [True]),
        ("of_the_future yes", [True]),
        ("bridge_cafile /ca.pem", [False]),
        ("listener 0 /run/mqtt.sock", [False]),
        ("use_username_as_clientid false", []),
    ],
)
def test_a_dropped_directive_says_whether_it_restricted_access(translated, line, widens):
    assert [one.widens for one in translated(f"listener 1\n{line}").dropped] == widens


@pytest.mark.parametrize("user", ["", "ann"])
def test_a_client_id_prefix_applies_to_every_listener(translated, user):
    found = translated(f"{SECURE}clientid_prefixes secure-\n")
    assert not found.dropped
    for listener in ("default", "listener-2"):
        client_ids = access_settings(found.options["access"]).of(listener).client_ids
        assert may_use_client_id(client_ids, user, "secure-1")
        assert not may_use_client_id(client_ids, user, "ann")


def test_user_names_as_client_ids_get_the_remedy_and_its_cost(translated):
    (dropped,) = translated("listener 1\nuse_username_as_clientid true").dropped
    assert 'client_ids: {"*": ["%u"]}' in dropped.reason
    assert "would miss its session" in dropped.reason


@pytest.mark.parametrize(
    "line",
    [
        "listener 70000",
        "listener",
        "allow_anonymous yes",
        "allow_anonymous=false",
        "max_packet_size 1,000",
        "persistent_client_expiration 14",
        "include_dir /no/such/folder",
        "per_listener_settings true",
    ],
)
def test_a_wrong_line_is_named(translated, line):
    with pytest.raises(ValueError, match=r"mosquitto\.conf:2: "):
        translated(f"acl_file /acl\n{line}")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_encoding_and_whitespace_of_the_file_do_not_matter(translated, encoding):
    assert translated(SECURE.replace("\n", " \r\n\t"), encoding) == translated(SECURE)


def test_the_number_of_directives_is_limited(translated, monkeypatch):
    monkeypatch.setattr(conf, "DIRECTIVES_MAX", 3)
    with pytest.raises(ValueError, match="more than 3 directives"):
        translated(SECURE)


NAMES = sorted({*directives.OF_BROKER, *directives.OF_LISTENER, *directives.OF_SECURITY})
VALUES = st.sampled_from(["true", "false", "1", "-1", "1883 ::1", "7d", "#"]) | st.text(max_size=5)


@settings(derandomize=True, max_examples=300)
@given(st.lists(st.tuples(st.sampled_from(NAMES), VALUES), max_size=6))
@example([("allow_anonymous", "-1"), ("allow_anonymous", "true")])
@pytest.mark.campaign
def test_no_file_opens_a_listener_to_anonymous_clients_unasked(lines):
    given = [conf.Directive(Path("f"), 1, *line) for line in [("listener", "1"), *lines]]
    try:
        found = translate(given)
    except ValueError as error:
        assert str(error).startswith("f:1: ")  # noqa: PT017 - either outcome is right
        return
    if any(listener["allow_anonymous"] for listener in access(found)):
        values = [value for name, value in lines if name.endswith("allow_anonymous")]
        assert any(value.split()[:1] in (["true"], ["1"]) for value in values)


@pytest.mark.parametrize(
    ("line", "pattern", "admitted"),
    [
        ("", "doors/%c", [True, True]),
        ("clientid_prefixes dev-", "doors/%c", [True, False]),
        ("", "doors/%u/%c", None),
        ("", "$SYS/broker/connection/%c/state", None),
    ],
)
async def test_an_acl_with_client_ids_is_imported_with_mosquittos_choice_of_ids(
    translated, tmp_path, monkeypatch, line, pattern, admitted
):
    monkeypatch.chdir(tmp_path)
    write("passwd", users("alice"))
    write("acl", f"pattern write {pattern}")
    translation = translated(f"{line}\nlistener 1\npassword_file passwd\nacl_file acl")
    options = translation.options["access"]
    assert ("'client_ids'" in str(options)) is (admitted is not None)
    assert ("may choose any client id" in str(translation.notes)) is (admitted == [True, True])
    async with deployed(access=options) as broker:
        found = [await broker.admits(b"alice", client_id=one) for one in (b"dev-1", b"vault")]
    assert found == (admitted or [True, True])


def test_a_crl_that_revokes_nothing_is_reported(translated):
    translation = translated("listener 1\ncertfile c\nkeyfile k\ncafile ca\ncrlfile crl")
    assert [one.directive.name for one in translation.dropped] == ["crlfile"]
    assert "crl_file" not in access(translation)[0]


def test_text_that_looks_like_a_variable_stays_text(translated):
    config = translated("listener 1\npassword_file ${site}/passwd").config()
    assert config["plugins"]["broker_ext.DurableSessionPlugin"]["expand_env"] is False
