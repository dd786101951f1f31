"""A deliberately broken build is caught each time."""

from __future__ import annotations

import pytest

from tests.exploration.mutations import MUTATIONS, TABLE, Mutation, caught, row

pytestmark = pytest.mark.campaign


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # of a broker that was broken
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda m: m.name)
@pytest.mark.promise("P4")
def test_a_fence_that_is_taken_out_is_missed(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    promise, _ = caught(mutation, monkeypatch, seed)
    assert promise, f"nobody noticed: {mutation.name}"


def test_the_table_lists_them_all() -> None:
    table = TABLE.read_text()
    missing = [m.name for m in MUTATIONS if row(m) not in table]
    assert not missing, "write it with: python -m tests.exploration.mutations"
