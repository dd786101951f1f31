"""A pytest plugin that runs whole folders in parallel, and keeps all workers busy."""

from __future__ import annotations

import os
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest

TESTS = Path(__file__).parent

WORKERS_MAX = 4
"""There are more than cores, since many tests wait. A container may show more than it has."""


def names_files(config):
    return any(".py" in argument for argument in config.args)


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Run whole folders in parallel; some files alone are done sooner without."""
    option = config.option
    if getattr(option, "numprocesses", 0) is not None or "PYTEST_XDIST_WORKER" in os.environ:
        return  # chosen by hand, or one of the workers
    if not option.usepdb and not names_files(config):
        more = 1 if option.markexpr or option.long else 2  # a campaign starts several processes
        option.numprocesses = min((os.cpu_count() or 1) + more, WORKERS_MAX)
        option.dist = "worksteal"


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Have each worker compile a share of the test modules for all. They collect in the same
    order, so in a new checkout each would rewrite the assertions of every module."""
    config = session.config
    if not hasattr(config, "workerinput") or config.args_source != config.ArgsSource.TESTPATHS:
        return
    worker = int(config.workerinput["workerid"].removeprefix("gw"))
    for path in sorted(TESTS.rglob("test_*.py"))[worker :: config.workerinput["workercount"]]:
        with suppress(Exception, pytest.skip.Exception):  # the collection will report it
            import_module(".".join(path.relative_to(TESTS.parent).with_suffix("").parts))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Have each worker begin with its part of the long tests, or the run would end with one of them
    and idle cores. A test is long if it asks for more time than the others get."""
    if not hasattr(config, "workerinput"):
        return
    workers = config.workerinput["workercount"]
    usual_s = float(config.getini("timeout"))
    long, short = [], []
    for item in items:
        timeout = item.get_closest_marker("timeout")
        (long if timeout and timeout.args[0] > usual_s else short).append(item)
    share = -(-len(items) // workers)  # each worker starts on a consecutive part of this size
    for worker in range(workers):
        short[worker * share : worker * share] = long[worker::workers]
    items[:] = short
