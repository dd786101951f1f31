"""A topic filter in the configuration that would not select what its author meant."""

import logging

import pytest

from broker_ext.config.review import review_options
from broker_ext.config.settings import read_settings
from broker_ext.config.yaml_file import PLUGIN, our_options, read_config


@pytest.fixture
def start(tmp_path):
    def start(options):
        file = tmp_path / "broker.yaml"
        file.write_text(f"plugins:\n {PLUGIN}:\n  {options}")
        settings = read_settings(our_options(read_config(file)) | {"data": tmp_path})
        review_options(settings, {})
        return settings

    return start


@pytest.mark.parametrize(
    "options",
    [
        "silence: {%s: 10m}",
        "filters: {%s: {keep: latest}}",
        "receipts: [%s]",
        "sinks: {a: {type: webhook, url: 'http://127.0.0.1:1', filters: [%s]}}",
        "bridges: {a: {addresses: ['mqtt://127.0.0.1:1'], client_id: a, topics: [{pattern: %s}]}}",
    ],
)
def test_a_false_wildcard_is_pointed_out(start, options, caplog):
    start(options % "sizes/3*4/+")
    assert not caplog.text
    start(options % "sensors/*")
    assert "'sensors/*', but '*' matches only that very text" in caplog.text


def test_a_filter_that_is_one_source_is_pointed_out(start, caplog):
    caplog.set_level(logging.INFO)
    start("silence: {'sensors/#': 1h, 'devices/+/#': 1h, pump: 1h}")
    (record,) = caplog.records
    assert record.levelno == logging.INFO
    assert record.getMessage().endswith("write sensors/+/#")


@pytest.mark.parametrize("options", ["silence: {%s: 10m}", "filters: {%s: {keep: latest}}"])
@pytest.mark.parametrize("key", ["0042", "1.10", "0x1F", "1_000", "12:30", "on", "null"])
def test_a_topic_that_yaml_would_change_needs_quotes(start, options, key):
    with pytest.raises(ValueError, match=f"broker.yaml:3: .* has {key}, .* put it in quotes"):
        start(options % key)
    settings = start(options % repr(key))
    assert (settings.silence or settings.filters)[0].filter == key.encode()


@pytest.mark.parametrize("key", ["4711", "1.5", "2027-01-09"])
def test_a_topic_that_yaml_keeps_needs_no_quotes(start, key):
    assert start(f"silence: {{{key}: 10m}}").silence[0].filter == key.encode()
