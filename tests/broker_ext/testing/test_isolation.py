"""Each test gets the handlers and resources of an application factory exactly once."""

import sys
from importlib import import_module, reload
from types import SimpleNamespace

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import isolated

MODULE = """
from factory_core import broker, steps

async def database():
    steps.append("opened")
    yield

def register():
    broker.resource(database)
    broker.handler("readings", "s/#")(lambda message: steps.append("handled"))
"""
NAME = "factory_readings"


def imports():
    import_module(NAME)


def registers():
    import_module(NAME).register()


def unloads_and_imports():
    sys.modules.pop(NAME, None)
    import_module(NAME)


def reloads():
    if NAME in sys.modules:
        reload(sys.modules[NAME])
    import_module(NAME)


@pytest.fixture
def core(tmp_path, monkeypatch):
    core = SimpleNamespace(broker=DurableBroker("unused"), steps=[])
    monkeypatch.setitem(sys.modules, "factory_core", core)
    monkeypatch.syspath_prepend(tmp_path)
    yield core
    sys.modules.pop(NAME, None)


@pytest.mark.parametrize("factory", [imports, registers, unloads_and_imports, reloads])
async def test_each_block_has_the_declarations_of_the_factory(core, tmp_path, factory):
    (tmp_path / f"{NAME}.py").write_text(MODULE if factory is registers else MODULE + "register()")
    for _ in range(2):
        with isolated(core.broker) as broker:
            factory()
            broker.handler("of-the-test", "answers/#")(print)
            async with broker:
                await broker.publish("s/1")
                await broker.handlers_idle()
    assert core.steps == ["opened", "handled"] * 2


def test_a_failed_import_fails_in_the_same_way_in_the_next_block(core, tmp_path):
    (tmp_path / f"{NAME}.py").write_text(MODULE + "register()\n1 / 0")
    for _ in range(2):
        with isolated(core.broker), pytest.raises(ZeroDivisionError):
            imports()
