"""Drops are counted in one place, and the manual explains each reason and event.

A drop is a message that the broker discards. ``Metrics.drop`` counts each drop under its reason.
"""

import re
from pathlib import Path

import broker_ext
from broker_ext.metrics.counters import DropReason
from broker_ext.metrics.events import LEVELS
from broker_ext.metrics.problem_kinds import ProblemKind

PACKAGE = Path(broker_ext.__file__).parent


def test_each_reason_is_counted_and_only_through_drop():
    source = "".join(file.read_text("utf-8") for file in PACKAGE.rglob("*.py"))
    counted = re.findall(rf"metrics\.({'|'.join(DropReason)}) [-+]?= ", source)
    assert counted == ["dropped_qos0"]  # a sink's own counter has the same name
    assert [reason for reason in DropReason if f"DropReason.{reason.name}" not in source] == []


def test_the_manual_explains_each_problem():
    page = (PACKAGE / "docs" / "monitoring.md").read_text()
    first_cells = "".join(line.split("|")[1] for line in page.splitlines() if line.startswith("|"))
    assert [kind for kind in ProblemKind if f"`{kind}`" not in first_cells] == []


def test_the_manual_lists_each_reason_and_event():
    page = "".join((PACKAGE / "docs" / name).read_text() for name in ("metrics.md", "events.md"))
    names = [*LEVELS, *(reason.name.lower() for reason in DropReason)]
    assert [name for name in names if f"`{name}`" not in page] == []
