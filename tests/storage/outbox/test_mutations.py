"""Each rule of the outbox is taken out once, and the test that stands for it fails."""

from __future__ import annotations

import pytest

from tests.storage.outbox.mutations import MUTATIONS, Mutation, caught, outcome

pytestmark = pytest.mark.campaign


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda m: f"{m.rule}: {m.taken_out}")
@pytest.mark.promise("P16")
def test_a_rule_that_is_taken_out_is_missed(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert outcome(mutation, caplog) == "", "the test fails in a build that is whole"
    caplog.clear()
    told = caught(mutation, monkeypatch, caplog)
    print(told)  # noqa: T201 - pytest -rP shows what it saw
    assert told, f"nobody noticed: {mutation.taken_out}"
