"""The rules of the repository, as tests."""

from __future__ import annotations

import ast
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

import broker_ext
import broker_ext.client

ROOT = Path(__file__).parent.parent
SOURCES = sorted([*(ROOT / "broker_ext").rglob("*.py"), *(ROOT / "storage").rglob("*.py")])


MODULES = {
    ".".join(source.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): source
    for source in SOURCES
}

LINE = {
    "storage": """
        system api topics rows encryption outbox commit engine disk maintenance upgrade log
    """.split(),  # noqa: SIM905
    "broker_ext": """
        wire client config metrics access routing delivery history events retention sessions
        connections listeners sinks bridges broker cluster admin plugin mosquitto cli
    """.split(),  # noqa: SIM905
}
"""A module imports from its own folder and from what stands before it. A type is an import, too."""

OLD_PATHS = {"broker_ext.authentication", "storage.errors", "storage.queues", "storage.roles"}
"""Modules that only keep the import paths of earlier releases alive."""

WITHOUT_ASYNCIO = ("wire", "delivery", "routing.topics", "history.resume")


def is_for_types(node: ast.stmt) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"


@cache
def imports(name: str, *, with_types: bool = True) -> set[str]:
    """What a module imports; modules of ours by their whole names."""
    tree = ast.parse(MODULES[name].read_text())
    tree.body = [node for node in tree.body if with_types or not is_for_types(node)]
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module, "relative imports hide where a thing is"
            whole = {f"{node.module}.{alias.name}" for alias in node.names}
            names |= whole & MODULES.keys() or {node.module}
    return names - {name}


def under(names: set[str], *packages: str) -> set[str]:
    return {n for n in names if any(n == p or n.startswith(p + ".") for p in packages)}


@pytest.mark.parametrize("name", MODULES)
def test_imports_go_one_way(name: str) -> None:
    top, *rest = name.split(".")
    if not rest or name in OLD_PATHS:
        return  # these only say what is to be imported from them
    line = LINE[top]
    assert not imports(name) & OLD_PATHS
    for ours in under(imports(name), top):
        room = ours.split(".")[1:2]
        if room:
            assert line.index(room[0]) <= line.index(rest[0]), ours


def test_no_loose_files_but_the_broker_and_old_import_paths() -> None:
    loose = {
        name
        for name, source in MODULES.items()
        if name.count(".") == 1 and source.stem != "__init__"
    }
    assert loose == {"broker_ext.broker", *OLD_PATHS}


def test_the_diagram_has_the_folders_in_their_order() -> None:
    section = (ROOT / "DESIGN.md").read_text().partition("## The folders")[2]
    rows = [row.split("|")[1] for row in section.split("```")[1].splitlines() if "|" in row]
    drawn = [name.removesuffix(".py") for row in reversed(rows) for name in row.split()]
    assert drawn == [*LINE["storage"], *LINE["broker_ext"]]


def test_a_class_name_stands_once_unless_it_is_public_or_mirrors_a_packet() -> None:
    modules: defaultdict[str, list[str]] = defaultdict(list)
    for module, source in MODULES.items():
        for node in ast.parse(source.read_text()).body:
            if isinstance(node, ast.ClassDef):
                modules[node.name.lstrip("_")].append(module)
    exported = {
        (name, getattr(package, name).__module__)
        for package in (broker_ext, broker_ext.client)
        for name in package.__all__
    }

    def may_repeat(name: str, module: str) -> bool:
        if "broker_ext.wire.packets" in modules[name]:
            return module in {"broker_ext.wire.packets", "storage.api.operations"}
        # the results of the admin API are public by their names in the OpenAPI document
        return (name, module) in exported or module == "broker_ext.admin.answers"

    repeated = {
        name: found
        for name, found in modules.items()
        if len(found) > 1 and not all(may_repeat(name, module) for module in found)
    }
    assert repeated == {}


def test_no_modules_import_each_other_in_a_circle_at_run_time() -> None:
    """Within a folder, types may. Between folders, ``test_imports_go_one_way`` counts them."""
    waiting = {name: imports(name, with_types=False) & MODULES.keys() for name in MODULES}
    while free := {name for name, needs in waiting.items() if not needs & waiting.keys()}:
        for name in free:
            del waiting[name]
    assert not waiting, "these are in a circle, or import one"


@pytest.mark.parametrize("name", MODULES)
def test_what_a_module_may_know_of_others(name: str) -> None:
    names = imports(name)
    top, _, rest = name.partition(".")
    if top == "storage":
        assert not under(names, "broker_ext", "amqtt", "websockets", "paho")
        return
    if under({rest}, "wire"):
        assert not under(names, "storage")
    if under({rest}, *WITHOUT_ASYNCIO):
        assert not under(names, "asyncio")
    if not under({rest}, "plugin"):
        # what is documented for programs that run a broker
        assert under(names, "amqtt") <= {
            "amqtt.broker",
            "amqtt.contexts",
            "amqtt.plugins.base",
            "amqtt.utils",
        }
        assert not under(names, "amqtt") or under({rest}, "cli")


@pytest.mark.parametrize("source", SOURCES, ids=lambda s: str(s.relative_to(ROOT)))
def test_only_the_clock_reads_a_clock(source: Path) -> None:
    if source.name == "clock.py" or "cli" in source.relative_to(ROOT).parts:
        return
    tree = ast.parse(source.read_text())
    calls = {ast.unparse(n.func) for n in ast.walk(tree) if isinstance(n, ast.Call)}
    assert not calls & {
        "time.time",
        "time.monotonic",
        "time.time_ns",
        "time.perf_counter",
        "time.sleep",
        "datetime.now",
    }


@pytest.mark.parametrize("source", SOURCES, ids=lambda s: str(s.relative_to(ROOT)))
def test_no_module_is_called_utils(source: Path) -> None:
    assert source.stem not in {"utils", "util", "common", "helpers", "misc"}
