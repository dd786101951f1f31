"""Each promise of DESIGN.md has a test, and each file that the design documents name exists.

A test declares its promise with a marker such as ``@pytest.mark.promise("P5")``. A promise with
several claims has a lettered row for each (P22a, P22b, ...), and each row needs its own test. A
marker may name the whole group (P22), as the simulation does, but then proves none of its rows.
"""

import ast
import re
from itertools import groupby
from pathlib import Path
from string import ascii_lowercase

import pytest

from tests.campaigns import LEFT_OUT, runs_whole_project

ROOT = Path(__file__).parent.parent


DESIGN = (ROOT / "DESIGN.md").read_text()


def promised() -> list[str]:
    """The promises of DESIGN.md, in its order."""
    return re.findall(r"^\| (P\d+[a-z]?) \|", DESIGN, re.MULTILINE)


def group_of(promise: str) -> str:
    """P22 for P22a, and P5 for P5."""
    return promise.rstrip(ascii_lowercase)


def marked() -> set[str]:
    """The promises that tests are marked with."""
    sources = [*(ROOT / "tests").rglob("test_*.py"), *(ROOT / "interop").glob("test_*.py")]
    return {
        ast.literal_eval(argument)
        for source in sources
        if "mark.promise(" in (text := source.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.promise"
        for argument in node.args
    }


def test_promises_are_numbered() -> None:
    groups = [(group, list(rows)) for group, rows in groupby(promised(), group_of)]
    assert [group for group, _ in groups] == [f"P{i}" for i in range(1, len(groups) + 1)]
    for group, rows in groups:
        assert rows in ([group], [group + letter for letter in ascii_lowercase[: len(rows)]])


def test_every_promise_has_a_test_and_no_test_an_unknown_promise() -> None:
    rows, names = set(promised()), marked()
    assert rows - names == set()
    assert names - rows - set(map(group_of, rows)) == set()


def test_plain_pytest_proves_every_promise(request) -> None:
    option = request.config.option
    if not runs_whole_project(request.config) or option.markexpr != LEFT_OUT or option.keyword:
        pytest.skip("only in plain pytest")
    markers = [marker for item in request.session.items for marker in item.iter_markers("promise")]
    assert set(promised()) - {name for marker in markers for name in marker.args} == set()


def test_every_file_that_design_names_is_there() -> None:
    readmes = [ROOT / "storage" / "README.md", *ROOT.glob("broker_ext/*/README.md")]
    text = DESIGN + "".join(path.read_text(encoding="utf-8") for path in readmes)
    named = set(re.findall(r"`([\w/]+/(?:\w+\.\w+)?)`", text))
    folders = [ROOT, ROOT / "broker_ext", ROOT / "storage"]
    assert len(named) > 30
    assert not [name for name in named if not any((f / name).exists() for f in folders)]


def test_each_test_that_the_design_names_exists():
    named = re.findall(r"`(test_\w+)`", DESIGN)
    source = "".join(path.read_text("utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    assert named
    assert [name for name in named if f"def {name}(" not in source] == []
