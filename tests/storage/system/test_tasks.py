"""Background tasks."""

import asyncio
from contextlib import suppress

from storage.system import tasks as module
from storage.system.tasks import Tasks


async def test_exception_of_a_task_is_logged_and_reported(caplog):
    async def broken():
        raise KeyError

    failures = []
    tasks = Tasks(lambda: failures.append(True))
    tasks.spawn(broken())
    await tasks.wait()
    assert failures == [True]
    assert "broken has failed" in caplog.text
    assert len(tasks) == 0


async def test_wait_with_a_timeout_leaves_the_tasks_running():
    tasks = Tasks()
    task = tasks.spawn(asyncio.Event().wait())
    await tasks.wait(0.01)
    assert not task.done()
    await tasks.cancel()
    assert task.cancelled()


async def test_task_that_swallows_a_cancellation_is_cancelled_again(monkeypatch):
    async def stubborn():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    monkeypatch.setattr(module, "CANCEL_AGAIN_S", 0.01)
    tasks = Tasks()
    task = tasks.spawn(stubborn())
    await asyncio.sleep(0)
    await tasks.cancel()
    assert task.cancelled()


async def test_kept_task_restarts_with_growing_pauses_until_it_returns(monkeypatch, caplog):
    async def broken(failures):
        if failures:
            raise failures.pop()

    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    tasks = Tasks()
    tasks.keep(broken, [KeyError] * 7)
    await tasks.wait()
    assert pauses == [1, 2, 4, 8, 16, 30, 30]
    assert caplog.text.count("broken has failed, and restarts") == 7


async def test_kept_task_that_fails_while_it_is_cancelled_does_not_restart():
    async def broken():
        try:
            await asyncio.Event().wait()
        finally:
            raise KeyError

    tasks = Tasks()
    tasks.keep(broken)
    await asyncio.sleep(0)
    tasks.cancel_nowait()
    await tasks.wait(5)
    assert len(tasks) == 0
