"""Validation of the plugin's options: types, ranges, units and error messages."""

import re
from annotationlib import Format, get_annotations
from pathlib import Path
from typing import Any, Final

import pytest
from amqtt.broker import Broker
from amqtt.errors import PluginError

from broker_ext.config.settings import OPTIONS, Settings, read_settings
from tests.support.amqtt_broker import configuration, running

DECLARED: Final = get_annotations(Settings, format=Format.STRING)
TYPES: Final = {name: DECLARED[one.name].removesuffix(" | None") for name, one in OPTIONS.items()}
WORDS: Final = {name: re.findall(r"\w+", text)[1:] for name, text in TYPES.items() if "Lit" in text}
NUMBERS: Final = {
    name: (one.metadata["low"], one.metadata["high"])
    for name, one in OPTIONS.items()
    if TYPES[name] in {"int", "float", "Seconds", "WholeSeconds", "Bytes"} and name != "page_size"
}
SECONDS: Final = [name for name, text in TYPES.items() if text in {"float", "Seconds"}]
BRIDGE: Final = {"type": "bridge", "host": "127.0.0.1", "filters": ["a"]}


def refused(tmp_path: Path, **options: Any) -> BaseException:
    """Assert that amqtt refuses these options with a ``PluginError``, and return its cause."""
    with pytest.raises(PluginError, match=r"^broker_ext\.DurableSessionPlugin: ") as raised:
        Broker(configuration(tmp_path, options=options))
    assert str(raised.value).endswith(f": {raised.value.__cause__}")
    return raised.value.__cause__ or raised.value


@pytest.mark.parametrize(
    ("as_text", "as_yaml"),
    [
        ({"admin": "on"}, {"admin": True}),
        ({"admin": "off"}, {"admin": False}),
        ({"sinks": {"up": BRIDGE | {"tls": "on"}}}, {"sinks": {"up": BRIDGE | {"tls": True}}}),
        ({"access": {"allow_anonymous": "False"}}, {"access": {"allow_anonymous": False}}),
        ({"max_inflight": "5", "max_age": "1.5"}, {"max_inflight": 5, "max_age": 1.5}),
        ({"filters": {"a": {"expire_after": "60"}}}, {"filters": {"a": {"expire_after": 60}}}),
    ],
)
def test_a_text_means_what_it_would_mean_in_yaml(as_text, as_yaml) -> None:
    assert read_settings(as_text) == read_settings(as_yaml)


def test_a_text_option_stays_text() -> None:
    read = read_settings({"data": "on", "history_filters": ["100"]})
    assert (read.data, read.history_filters) == ("on", ("100",))


def test_a_tuple_is_read_like_a_list() -> None:
    sink = {"type": "webhook", "url": "http://127.0.0.1/", "filters": ("a",)}
    read = read_settings({"sinks": {"web": sink | {"retry": ("5s", "1m")}}})
    assert read == read_settings({"sinks": {"web": sink | {"retry": [5, 60]}}})


def test_every_number_has_a_range() -> None:
    assert not [name for name, (low, _) in NUMBERS.items() if low is None]


@pytest.mark.parametrize("size", [0, 2000, 8192])
def test_any_other_page_size_is_refused_with_the_two_valid_sizes(size) -> None:
    with pytest.raises(ValueError, match=f"page_size must be 1024 or 4096, not {size}"):
        read_settings({"page_size": size})


@pytest.mark.parametrize("name", WORDS)
async def test_a_value_outside_the_choices_is_refused(tmp_path: Path, name: str) -> None:
    error = refused(tmp_path, **{name: "hope"})
    assert str(error) == f"{name} is 'hope'; it must be one of {', '.join(WORDS[name])}"
    for word in WORDS[name]:
        read_settings({name: word})


@pytest.mark.thorough
@pytest.mark.parametrize("name", NUMBERS)
async def test_a_number_out_of_range_is_refused(tmp_path: Path, name: str) -> None:
    low, high = NUMBERS[name]
    wanted = f"at least {low}" if high is None else f"{low} to {high}"
    wanted += {"Seconds": " s", "WholeSeconds": " s", "Bytes": " bytes"}.get(TYPES[name], "")
    bad = [low - 1] if high is None else [low - 1, high + 1]
    for value in bad:
        given = float(value) if name in SECONDS else value
        error = refused(tmp_path, **{name: given})
        assert str(error) == f"{name} is {given}; it must be {wanted}"
    kind: Any = float if name in SECONDS else int
    read_settings({name: kind(low)})
    if high is not None:
        read_settings({name: kind(high)})


@pytest.mark.parametrize("name", SECONDS)
@pytest.mark.parametrize("value", [float("nan"), float("inf")])
async def test_nan_and_infinity_are_refused_as_times(
    tmp_path: Path, name: str, value: float
) -> None:
    assert str(refused(tmp_path, **{name: value})).startswith(f"{name} is {value}; it must be ")


@pytest.mark.thorough
@pytest.mark.parametrize("name", NUMBERS)
async def test_a_boolean_is_refused_as_a_number(tmp_path: Path, name: str) -> None:
    assert str(refused(tmp_path, **{name: True})).startswith(f"{name} is True; it must be ")


@pytest.mark.thorough
@pytest.mark.parametrize("name", OPTIONS)
async def test_a_wrong_type_is_refused(tmp_path: Path, name: str) -> None:
    wrong = {"a": "m4p"} if name != "history_filters" else 1
    error = str(refused(tmp_path, **{name: wrong}))
    assert name in error
    assert "m4p" not in error


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"max_inflight": "x"}, "max_inflight is 'x'; it must be a whole number"),
        ({"max_inflight": 3.5}, "max_inflight is 3.5; it must be a whole number"),
        ({"max_inflight": None}, "max_inflight is empty; it must be a whole number"),
        (
            {"retain_for": "5 sec"},
            "retain_for is '5 sec'; it must be seconds, or a time such as 90s, 15m, 12h, 7d",
        ),
        (
            {"max_bytes": "10G"},
            "max_bytes is '10G'; it must be bytes, or a size such as 64KiB, 10GB",
        ),
        ({"max_age": "0.5s"}, "max_age is 0.5; it must be at least 1 s"),
        (
            {"shards": {"count": 2, "give_up_after": -1}},
            "shards: give_up_after is -1; it must be at least 0 s",
        ),
        (
            {"sinks": {"up": BRIDGE | {"keep_alive": 0}}},
            "sinks.up: keep_alive is 0; it must be 1 to 65535 s",
        ),
        ({"queue_qos0": "1"}, "queue_qos0 is '1'; it must be true or false"),
        ({"max_inflight": "010"}, "max_inflight is '010'; it must be a whole number"),
        ({"max_inflight": "on"}, "max_inflight is 'on'; it must be a whole number"),
        ({"expand_env": "true"}, "expand_env must be true or false, without quotes"),
        ({"data": 5}, "data is 5; it must be text: put it in quotes"),
        ({"store": "x" * 100}, "store is a long text; it must be one of lmdb, sqlite"),
        ({"store": "QUJD" * 10 + "QUI="}, "store is a long text; it must be one of lmdb, sqlite"),
        ({"history_filters": "a/#"}, "history_filters is 'a/#'; it must be a list of texts"),
        ({"filters": ["a"]}, "filters is a list; it must be a mapping"),
        ({"max-inflight": 1}, "there is no option 'max-inflight'; did you mean 'max_inflight'?"),
        ({"max_inflght": 1}, "there is no option 'max_inflght'; did you mean 'max_inflight'?"),
        (
            {"password": "pst"},
            "there is no option 'password'; see `amqtt-durable docs options`",
        ),
    ],
)
async def test_an_error_names_the_option_and_the_expected_value(
    tmp_path: Path, options: dict[str, Any], told: str
) -> None:
    assert str(refused(tmp_path, **options)) == told


@pytest.mark.parametrize(
    ("options", "setting", "value"),
    [
        ({"retain_for": "1h"}, "retain_for_s", 3600),
        ({"max_age": "1.5 d"}, "max_age_s", 129_600),
        ({"max_keep_alive": "20 min"}, "max_keep_alive_s", 1200),
        ({"max_bytes": "10GB"}, "max_bytes", 10_000_000_000),
        ({"max_bytes": "1.1 gb"}, "max_bytes", 1_100_000_000),
        ({"max_packet_bytes": "256 KiB"}, "max_packet_bytes", 262_144),
    ],
)
def test_times_and_sizes_may_have_a_unit(
    options: dict[str, Any], setting: str, value: float
) -> None:
    assert getattr(read_settings(options), setting) == value


def test_times_in_rules_and_sinks_may_have_a_unit() -> None:
    rule = {"a/#": {"expire_after": "2m"}}
    hook = {"type": "webhook", "filters": ["a"], "url": "http://h", "retry": [5, "10m"]}
    settings = read_settings({"filters": rule, "sinks": {"hook": {**hook, "timeout": "1m"}}})
    assert settings.filters[0].expire_after_ms == 120_000
    assert (settings.sinks[0].timeout, settings.sinks[0].retry) == (60, (5, 600))


async def test_options_that_are_no_mapping_are_refused(tmp_path: Path) -> None:
    config = configuration(tmp_path)
    config["plugins"]["broker_ext.DurableSessionPlugin"] = ["data"]
    with pytest.raises(PluginError, match="the plugin's options are a list, not a mapping"):
        Broker(config)


@pytest.mark.thorough
@pytest.mark.parametrize("name", SECONDS)
async def test_seconds_may_be_given_as_an_integer(tmp_path: Path, name: str) -> None:
    async with running(tmp_path, options={name: 1}):
        pass


async def test_an_empty_data_directory_name_is_refused(tmp_path: Path) -> None:
    error = refused(tmp_path, data="")
    assert str(error) == "data is empty; it must name a directory"


async def test_an_invalid_history_filter_is_refused(tmp_path: Path) -> None:
    error = refused(tmp_path, history_filters=["a/#", "a#"])
    assert str(error).startswith("history_filters has 'a#', which is not a valid topic filter")


@pytest.mark.parametrize("name", ["max-inflight", "max_inflght", "lease"])
async def test_an_unknown_option_is_refused_by_name(tmp_path: Path, name: str) -> None:
    assert name in str(refused(tmp_path, **{name: 1}))


async def test_options_reach_the_settings_of_the_running_broker(tmp_path: Path) -> None:
    given: dict[str, Any] = {name: max(low, 1) for name, (low, _) in NUMBERS.items()}
    given |= {name: words[-1] for name, words in WORDS.items()}
    given |= {name: False for name, text in TYPES.items() if text == "bool"}
    given |= {"history_filters": ["a"], "response_information": "r"}
    async with running(tmp_path, options=given) as instance:
        told = instance.core.settings
        for name in given.keys() - {"history_filters"}:
            assert getattr(told, OPTIONS[name].name) == given[name]
        assert told.history_filters == ("a",)
