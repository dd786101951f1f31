"""A pytest plugin that runs whole folders in parallel, and keeps all workers busy."""

import os
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.processes import start_fork_server

TESTS = Path(__file__).parent

WORKERS_MAX = 4
"""Workers outnumber cores, as many tests wait. The cap is for containers that overstate their
cores.
"""


def names_files(config):
    return any(".py" in argument for argument in config.args)


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Run whole folders in parallel. Single files finish sooner in one process."""
    option = config.option
    if getattr(option, "numprocesses", 0) is not None or "PYTEST_XDIST_WORKER" in os.environ:
        return  # -n was given, or this process is a worker
    if not option.usepdb and not names_files(config):
        option.numprocesses = min((os.process_cpu_count() or 1) + 2, WORKERS_MAX)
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
        if config.hook.pytest_ignore_collect(collection_path=path, config=config):
            continue
        with suppress(Exception, pytest.skip.Exception):  # the collection will report it
            import_module(".".join(path.relative_to(TESTS.parent).with_suffix("").parts))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Schedule long tests first, so that the run does not end with idle workers.

    A test counts as long if its timeout is above the default.
    """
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


def pytest_collection_finish(session):
    if hasattr(session.config, "workerinput"):
        start_fork_server()
