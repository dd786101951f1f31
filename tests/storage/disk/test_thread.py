"""A busy event loop pauses while the store's thread computes, and resumes when it waits for I/O."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from storage.disk import thread
from storage.disk.thread import StoreThread


class Plain(StoreThread):
    async def stop(self) -> None:
        self.end()


@pytest.fixture
async def worker(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StoreThread]:
    monkeypatch.setattr(thread, "HEAD_START_S", 20)
    found = Plain()
    serving = asyncio.ensure_future(asyncio.to_thread(found.serve))
    yield found
    await found.stop()
    await serving


async def follow_with(worker: StoreThread, job: Callable[[Any], None]) -> None:
    """Post a job from the callback of the previous job, as a busy event loop does."""
    posted = asyncio.get_running_loop().create_future()

    def post(_: object) -> None:
        worker.post(job, lambda _: None)
        posted.set_result(None)

    worker.post(lambda _: None, post)
    await posted


async def test_a_busy_loop_pauses_until_the_job_waits_for_the_disk(worker: StoreThread) -> None:
    seen: list[str] = []
    disk = threading.Event()

    def job(_: Any) -> None:
        seen.append("computed")
        worker.go_on()
        disk.wait()
        seen.append("written")

    for _ in range(2):
        seen.clear()
        disk.clear()
        await follow_with(worker, job)
        assert seen == ["computed"]
        disk.set()
        await worker.run(lambda _: None)
        assert seen == ["computed", "written"]


async def test_a_busy_loop_resumes_when_the_job_fails(worker: StoreThread) -> None:
    def job(_: Any) -> None:
        raise ValueError

    rest, woken = worker._rest, []

    class WatchedLock:
        locked, release = rest.locked, rest.release

        def acquire(self, **how):
            is_acquired = rest.acquire(**how)
            if "timeout" in how:
                woken.append(is_acquired)

    worker._rest = WatchedLock()
    await follow_with(worker, job)
    assert woken == [True], "the worker ends the rest, not the timeout"


async def test_an_idle_loop_does_not_pause(worker: StoreThread) -> None:
    went_on = threading.Event()
    ended = asyncio.get_running_loop().create_future()
    worker.post(lambda _: went_on.wait(10), ended.set_result)
    went_on.set()
    assert await ended


async def test_an_idle_loop_pauses_for_a_large_job(worker):
    applied = []
    worker.post(applied.append, lambda _: None, is_large=True)
    assert applied


async def test_an_urgent_job_runs_before_queued_jobs(worker):
    order, busy = [], threading.Event()
    worker.post(lambda _: busy.wait(10), lambda _: None)
    asyncio.get_running_loop().call_later(0, busy.set)
    await asyncio.gather(
        worker.run(lambda _: order.append("ordinary")),
        worker.run_first(lambda _: order.append("urgent")),
    )
    assert order == ["urgent", "ordinary"]


async def test_a_job_computes_until_it_waits_for_the_disk(worker):
    def job(_database):
        before = worker.is_computing
        worker.go_on()
        return before, worker.is_computing

    assert await worker.run(job) == (True, False)
    await worker.run(lambda _: None)
    assert not worker.is_computing
