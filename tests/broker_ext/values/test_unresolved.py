"""An import under TYPE_CHECKING reveals no excluded field, and a harmless one stops nothing."""

import importlib
import sys

import pytest

from broker_ext.values.payloads import encode_payload

SHARED = """
from dataclasses import dataclass
from typing import Annotated, TypedDict
from pydantic import Field

Token = Annotated[str, Field(exclude=True)]

class Noted(TypedDict):
    pin: Token

@dataclass
class Lock:
    pin: Token
"""
PROGRAM = """{first}
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, TypedDict

if TYPE_CHECKING:
    import datetime as dt
    from collections.abc import Sequence
    from decimal import Decimal
    from pydantic import Field, PositiveInt
    from door_types import Lock, Noted, Token

class Inner(TypedDict):
    pin: Annotated[str, Field(exclude=True)]

@dataclass
class Door:
    pin: {annotation}
    registry: ClassVar[Unknown] = None
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["lazy", "future"])
def door(request, tmp_path, monkeypatch):
    """Returns a function that defines a class in a module, with the annotation of its field."""

    def door(annotation):
        text = PROGRAM.format(first=request.param, annotation=annotation)
        (tmp_path / "doors.py").write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module("doors").Door

    (tmp_path / "door_types.py").write_text(SHARED)
    monkeypatch.syspath_prepend(tmp_path)
    yield door
    for name in ("doors", "door_types"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize(
    "annotation",
    [
        "Annotated[str, Field(exclude=True)]",
        "Token",
        "Token | None",
        "list[Noted]",
        "Inner",
        "Typo",
    ],
)
def test_what_may_hide_an_exclusion_is_refused(door, annotation, is_loaded):
    if is_loaded:
        importlib.import_module("door_types")
    with pytest.raises(TypeError, match=r"'pin'.*TYPE_CHECKING"):
        encode_payload({"doors": [door(annotation)("4711")]})
    assert ("door_types" in sys.modules) == is_loaded


@pytest.mark.parametrize(
    "annotation", ["Decimal", "dt.date | None", "Sequence[Decimal]", "PositiveInt", "Door | int"]
)
def test_an_ordinary_type_is_published(door, annotation):
    importlib.import_module("door_types")
    assert encode_payload(door(annotation)(1))[0] == b'{"pin":1}'


def test_an_inner_dataclass_keeps_its_exclusion(door):
    lock = importlib.import_module("door_types").Lock("4711")
    assert encode_payload(door("Lock")(lock))[0] == b'{"pin":{}}'


def test_an_annotation_that_is_no_type_does_not_disable_an_exclusion(door):
    kind = door("Annotated[str, Field(exclude=True)]\n    unit: 'in degrees Celsius'")
    with pytest.raises(TypeError, match="Door"):
        encode_payload(kind("4711", 1))
