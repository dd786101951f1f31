"""What every test shares: the options ``--long`` and ``--slow-store``, parallel workers, files in
memory, and no task left behind."""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import inspect
import logging
import os
import shutil
import signal
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from storage.disk.store import DurableStore

EXAMPLES, EXAMPLES_LONG = 50, 1000
"""For each test of Hypothesis that names no number."""


# a shell that runs the tests in the background has them ignore SIGINT, and with them each broker
# they start, which is then not stopped by it
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


# a child that reads a damaged file may die of it: without a traceback among the dots
os.register_at_fork(after_in_child=faulthandler.disable)


WORKERS_MAX = 4
"""There are more than cores, since many tests wait. A container may show more than it has."""

COLLECT_AFTER = 20_000
"""New objects that start the garbage collector. With the default of 700 it runs all the time."""

SLOW_S = 0.005
SLOWED = {"reads": "_read_encrypted", "writes": "_commit"}
"""``--slow-store``: how long a thread of the store waits, and before which method."""

# where pytest makes its directories: a sync costs nothing in memory, and nothing here loses power
IN_MEMORY = Path("/dev/shm")  # noqa: S108 - what is made there has a name of its own
if IN_MEMORY.is_dir() and shutil.disk_usage(IN_MEMORY).free > 2 << 30:
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(IN_MEMORY))


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> None:
    """Run whole folders in parallel; some files alone are done sooner without."""
    option = config.option
    if getattr(option, "numprocesses", 0) is not None or "PYTEST_XDIST_WORKER" in os.environ:
        return  # chosen by hand, or one of the workers
    if not option.usepdb and not _names_files(config):
        more = 1 if option.markexpr or option.long else 2  # a campaign starts several processes
        option.numprocesses = min((os.cpu_count() or 1) + more, WORKERS_MAX)
        option.dist = "worksteal"


def pytest_configure(config):
    """Leave the campaigns out of a run of whole folders, unless the command line selects tests."""
    option = config.option
    if not (option.markexpr or option.keyword or option.long or _names_files(config)):
        option.markexpr = "not campaign"
    settings.register_profile(
        "project",
        max_examples=EXAMPLES_LONG if option.long else EXAMPLES,
        # a busy machine is no fault of what is tested
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        print_blob=True,
    )
    settings.load_profile("project")
    gc.set_threshold(COLLECT_AFTER)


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


def pytest_collection_finish():
    """Modules and collected tests stay to the end: the garbage collector need not search them."""
    gc.freeze()


def _names_files(config):
    return any(".py" in argument for argument in config.args)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--long",
        action="store_true",
        help="give the random tests minutes instead of seconds",
    )
    parser.addoption(
        "--slow-store",
        choices=SLOWED,
        help="delay each read or each write of stores on disk, to find tests that do not wait",
    )


@pytest.fixture(scope="session", autouse=True)
def _slow_store(pytestconfig: pytest.Config) -> Iterator[None]:
    """On a busy machine a thread is late now and then. With ``--slow-store`` it always is."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        if name := SLOWED.get(pytestconfig.getoption("--slow-store")):
            method = getattr(DurableStore, name)

            def late(*arguments):
                time.sleep(SLOW_S)
                return method(*arguments)

            monkeypatch.setattr(DurableStore, name, late)
        yield


@pytest.fixture(scope="session")
def long(request: pytest.FixtureRequest) -> bool:
    """Whether the random tests may take minutes."""
    return bool(request.config.getoption("--long"))


@pytest.fixture(autouse=True)
def _log_levels() -> Iterator[None]:
    """A command that runs in this process sets log levels, which later tests would inherit."""
    levels = {logger: logger.level for logger in map(logging.getLogger, ("", "amqtt_durable"))}
    yield
    for logger, level in levels.items():
        if logger.level != level:
            logger.setLevel(level)


@pytest.fixture(autouse=True)
def _tidy(request: pytest.FixtureRequest) -> None:
    """Watch the tasks of coroutine tests; others have no loop to look at."""
    if inspect.iscoroutinefunction(getattr(request, "function", None)):
        request.getfixturevalue("_no_task_left_behind")


@pytest.fixture
async def _no_task_left_behind(request: pytest.FixtureRequest) -> AsyncIterator[None]:
    """Fail a test that ends while a task it made is still pending."""
    before = asyncio.all_tasks()
    yield
    left = asyncio.all_tasks() - before - {asyncio.current_task()}
    if left:
        await asyncio.sleep(0)  # a task whose last await has just ended may finish
    names = sorted(task.get_name() for task in left if not task.done())
    assert not names, f"{request.node.name} left tasks pending: {names}"
