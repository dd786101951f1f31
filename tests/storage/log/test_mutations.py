"""The random workload detects each of these deliberate faults in the replicated log."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from storage.api.errors import StoreError, StoreUnavailable
from storage.log import records
from storage.log.replica import ReplicatedStore
from storage.rows.meta import Applied
from tests.storage.log.shared import SharedLog
from tests.storage.log.workload import play


def an_append_does_not_state_the_record_before(patch: pytest.MonkeyPatch) -> None:
    def add(self: SharedLog, _: int, record: bytes) -> bool:
        self.records.append(record)
        return True

    patch.setattr(SharedLog, "add", add)


def a_lost_answer_is_taken_for_a_no(patch: pytest.MonkeyPatch) -> None:
    def append(self: ReplicatedStore, at: Applied, record: bytes) -> Applied:
        if not self._log.append(at.sequence, record):
            raise StoreUnavailable("no answer")
        self._logged = at.sequence + 1
        return Applied(self._logged, records.digest(record))

    patch.setattr(ReplicatedStore, "_append", append)


def a_lost_answer_is_taken_for_a_yes(patch: pytest.MonkeyPatch) -> None:
    def append(self: ReplicatedStore, at: Applied, record: bytes) -> Applied:
        self._log.append(at.sequence, record)
        self._logged = at.sequence + 1
        return Applied(self._logged, records.digest(record))

    patch.setattr(ReplicatedStore, "_append", append)


FAULTS = [
    an_append_does_not_state_the_record_before,
    a_lost_answer_is_taken_for_a_no,
    a_lost_answer_is_taken_for_a_yes,
]


async def play_many(folder: Path) -> None:
    for seed in range(6):
        async with asyncio.timeout(5):
            await play(folder / str(seed), seed, 10)


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
async def test_a_fault_is_caught(
    fault: Callable[[pytest.MonkeyPatch], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault(monkeypatch)
    with pytest.raises((AssertionError, StoreError, TimeoutError, pytest.fail.Exception)):
        await play_many(tmp_path)
