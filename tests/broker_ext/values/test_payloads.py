"""Every way to publish sends objects as JSON, and leaves text and bytes as they are."""

import dataclasses
import enum
import math
import os
import subprocess
import sys
import threading
from decimal import Decimal
from fractions import Fraction
from types import MappingProxyType

import msgspec
import pydantic
import pytest

from broker_ext import DurableBroker
from broker_ext.client import CommandConflict, Commander
from broker_ext.testing import BackgroundBroker
from broker_ext.values.payloads import JSON, encode_payload
from tests.support.ports import free_port


@dataclasses.dataclass
class Plain:
    celsius: float


class Fast(msgspec.Struct):
    celsius: float


class Model(pydantic.BaseModel):
    value: float = pydantic.Field(alias="celsius")


@pydantic.dataclasses.dataclass
class Checked:
    value: float = pydantic.Field(alias="celsius")


class Switch(enum.StrEnum):
    ON = "on"


class Power(enum.Enum):
    ON = "on"
    FULL = 100


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"celsius": 2.5}, b'{"celsius":2.5}'),
        (MappingProxyType({"celsius": 2.5}), b'{"celsius":2.5}'),
        (Plain(2.5), b'{"celsius":2.5}'),
        (Fast(2.5), b'{"celsius":2.5}'),
        (Model(celsius=2.5), b'{"celsius":2.5}'),
        (Checked(celsius=2.5), b'{"celsius":2.5}'),
        ([Model(celsius=2.5), None, "ü"], '[{"celsius":2.5},null,"ü"]'.encode()),
        ([Power.ON], b'["on"]'),
        (Power.FULL, b"100"),
        (0, b"0"),
        (False, b"false"),
        ([], b"[]"),
        (Decimal("2.50"), b"2.50"),
        (Fraction(5, 2), b"2.5"),
        ({"mean": math.nan}, b'{"mean":null}'),
    ],
)
def test_an_object_becomes_json(value, expected):
    assert encode_payload(value) == (expected, JSON)


@pytest.mark.parametrize(
    "value", ["on", Switch.ON, Power.ON, b"on", bytearray(b"on"), memoryview(b"on")]
)
def test_text_and_bytes_stay_as_they_are(value):
    assert encode_payload(value) == (b"on", None)


@pytest.mark.parametrize("value", [None, object(), {"secret": print}, Model, Plain])
def test_none_and_other_objects_are_refused(value):
    with pytest.raises(TypeError, match="payload must") as raised:
        encode_payload(value)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("value", [math.nan, -math.inf, Decimal("NaN")])
def test_a_number_that_json_lacks_is_refused(value):
    with pytest.raises(ValueError, match="finite"):
        encode_payload(value)


def test_each_publish_sends_the_content_type_unless_the_program_names_one():
    got = []
    with BackgroundBroker() as running:
        running.handler("got", "out")(got.append)
        running.handler("answers", "in")(lambda message: message.publish("out", Plain(4)))
        running.publish("out", 1)
        running.publish("out", [2], content_type="application/senml+json")
        running.run(running.plugin.publish("out", 3, content_type=""))
        running.publish("in")
        running.handlers_idle()
    assert [(one.payload, one.content_type) for one in got] == [
        (b"1", JSON),
        (b"[2]", "application/senml+json"),
        (b"3", None),
        (b'{"celsius":4}', JSON),
    ]


def test_a_blocking_publish_runs_the_code_of_a_model_in_the_callers_thread():
    class Slow(pydantic.BaseModel):
        @pydantic.computed_field
        def thread(self) -> int:
            return threading.get_ident()

    with BackgroundBroker.of(DurableBroker()) as running:
        running.publish("a", Slow(), retain=True)
        assert running.retained("a") == {"a": b'{"thread":%d}' % threading.get_ident()}


@pytest.mark.thorough
def test_a_command_keeps_its_content_type_in_the_journal(tmp_path):
    got = []
    with BackgroundBroker(events=True, receipts=["cmd/#"]) as running:
        running.handler("lamp", "cmd/lamp")(got.append)
        running.stop()
        offline = Commander(tmp_path / "j.db", port=running.port)
        offline.send("lamp", Plain(2.5), id=1)
        offline.send("lamp", "on", id=2)
        offline.close(timeout=0)
        running.start()
        with Commander(tmp_path / "j.db", port=running.port) as commander:
            commander.send("lamp", {"celsius": 2.5}, id=1)
            with pytest.raises(CommandConflict):
                commander.send("lamp", Plain(3), id=1)
        running.handlers_idle()
    assert [(one.payload, one.content_type) for one in got] == [
        (b'{"celsius":2.5}', JSON),
        (b"on", None),
    ]


SETS = """
import dataclasses, sys, typing, msgspec, pydantic
from broker_ext.client import Commander
tags = set("abcdefgh")
model = pydantic.create_model("M", __config__={"extra": "allow"}, a=frozenset[str], b=typing.Any)
plain = dataclasses.make_dataclass("P", [("a", set[str]), ("b", pydantic.FiniteFloat)])
fast = msgspec.defstruct("F", ["a"], frozen=True)
values = [tags, {"z": [tags], "a": {1, *tags}}, model(a=tags, b=[tags], c=tags), plain(tags, 1)]
commander = Commander(sys.argv[1], port=int(sys.argv[2]))
for number, value in enumerate([*values, {fast(frozenset(tags)), fast(1)}]):
    commander.send("lamp", value, id=number)
commander.close(timeout=0)
"""


@pytest.mark.thorough
def test_a_command_with_sets_is_the_same_in_each_process(tmp_path):
    for seed in "12":
        command = [sys.executable, "-c", SETS, tmp_path / "j.db", str(free_port())]
        subprocess.run(command, env=os.environ | {"PYTHONHASHSEED": seed}, check=True)


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        (b'"on"', Power.ON),
        (b"[8,1]", {8, 1}),
        (b'[{"value":2.5}]', [Checked(celsius=2.5)]),
        (b'{"z":1,"a":2}', {"z": 1, "a": 2}),
    ],
)
def test_a_command_that_release_3_0_0_has_stored_can_be_repeated(tmp_path, stored, value):
    commander = Commander(tmp_path / "j.db", port=free_port())
    try:
        commander.send("lamp", stored, id=1)
        commander.send("lamp", value, id=1)
        with pytest.raises(CommandConflict):
            commander.send("lamp", "on", id=1)
    finally:
        commander.close(timeout=0)
