"""The options of bridges."""

import re

import pytest

from broker_ext.config.review import OptionReview
from broker_ext.config.settings import read_settings

GOOD = {"addresses": ["mqtt://hub"], "topics": [{"pattern": "#"}]}


def read(**options):
    (bridge,) = read_settings({"bridges": {"up": GOOD | options}}).bridges
    return bridge


def test_addresses_get_default_ports_and_show_no_query():
    bridge = read(addresses=["mqtt://a", "mqtts://[::1]", "ws://a:81", "wss://a/x?token=secret"])
    shown = ["mqtt://a:1883", "mqtts://[::1]:8883", "ws://a:81", "wss://a:443"]
    assert list(map(str, bridge.addresses)) == shown
    assert [one.resource for one in bridge.addresses] == ["", "", "/mqtt", "/x?token=secret"]
    assert "secret" not in repr(bridge)


def test_equal_filters_have_the_highest_qos():
    bridge = read(topics=[{"pattern": "a", "qos": 2, "direction": "both"}, {"pattern": "a"}])
    assert bridge.local_filters() == bridge.remote_filters() == {b"a": 2}


def test_the_default_window_fits_mosquitto_before_mqtt_5():
    assert [read().window, read(version=4).window, read(version=4, inflight=7).window] == [
        100,
        20,
        7,
    ]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"addresses": []}, "addresses are missing"),
        ({"addresses": "mqtt://hub"}, "it must be a list of URLs"),
        ({"addresses": ["hub:1883"]}, "an address must be mqtt://HOST:PORT"),
        ({"addresses": ["mqtt://hub:99999"]}, "an address must be"),
        ({"addresses": ["mqtt://a..b"]}, "an address must be"),
        ({"addresses": [7]}, "an address must be"),
        ({"addresses": ["mqtt://me:secret@hub"]}, "use username and password_file"),
        ({"addresses": ["mqtt://hub/secret"]}, "only a ws:// or wss:// address has a path"),
        ({"topics": []}, "topics are missing"),
        ({"topics": ["a/# out 1"]}, "topic 1 must be a mapping"),
        ({"topics": [{"pattern": "a/#/b"}]}, "topic 1: 'a/#/b' is not a valid topic filter"),
        (
            {"topics": [{"pattern": "#", "remote_prefix": "site"}]},
            "'site#' is not a valid topic filter",
        ),
        ({"topics": [{"pattern": "", "remote_prefix": "site"}]}, "'' is not a valid topic filter"),
        (
            {"topics": [{"pattern": "a", "local_prefix": "+/"}]},
            "a prefix must not contain a wildcard",
        ),
        ({"topics": [{"pattern": "$share/g/a"}]}, "shared subscription"),
        ({"topics": [{"pattern": "a", "qos": 3}]}, "qos is 3; it must be 0 to 2"),
        ({"topics": [{"pattern": "a", "direction": "up"}]}, "one of out, in, both"),
        ({"topics": [{"pattern": "a", "prefix": "b"}]}, "no option 'prefix'"),
        ({"password": "secret"}, "give that file's path as password_file"),
        ({"password_file": "file"}, "password_file without username"),
        ({"tls": {"ca_file": "ca.crt"}}, "tls needs an mqtts:// or wss:// address"),
        ({"addresses": ["mqtts://hub"], "tls": {"alpn": [""]}}, "a name in alpn"),
        ({"version": 6}, "version is 6; it must be 3 to 5"),
        ({"version": 4, "session_expiry": "1h"}, "session_expiry needs version 5"),
        ({"max_messages_per_second": 0}, "max_messages_per_second is 0"),
        ({"state_topic": "a/#"}, "a state topic must not contain a wildcard"),
        ({"client_id": "a\0"}, "client_id has a character"),
    ],
)
def test_a_wrong_option_is_named(options, message):
    with pytest.raises(ValueError, match=f"^bridges.up: .*{re.escape(message)}") as raised:
        read(**options)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("fallback", "tls", "count"),
    [
        ("mqtt://b", True, 1),
        ("ws://b/?secret", True, 1),
        ("wss://b", True, 0),
        ("mqtt://b", False, 0),
    ],
)
def test_an_unencrypted_address_beside_tls_causes_a_warning(fallback, tls, count):
    options = GOOD | {"addresses": ["mqtts://a", fallback], "tls": tls}
    warnings = str(OptionReview(read_settings({"bridges": {"up": options}}), {}).warnings)
    assert warnings.count("bridges.up.tls does not apply") == count
    assert "secret" not in warnings
