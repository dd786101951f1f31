"""The resume check as a pure function: does a stored session resume, or is it reset?

The cases follow "When a client returns" in DESIGN.md.

A ``Snapshot`` is the stored session, and its ``loss`` names a deleted message that the session
needed. The verdict REBIND is an unchecked resume in a new generation, and SKIP is a resume after a
gap.
"""

from dataclasses import replace

import pytest

from broker_ext.history import resume
from broker_ext.history.resume import Finding, Verdict, verdict
from storage.api import (
    OWN_COPY,
    RECEIVED,
    SENT,
    Claim,
    Consumer,
    Delivery,
    Entry,
    LogState,
    Loss,
    Notice,
    Pending,
    Snapshot,
    Subscription,
)
from storage.api.errors import DatabaseGenerationChanged, ResumeHistoryUnavailable

NOW = "g" * 32
BEFORE = "f" * 32
LOG = LogState("d" * 32, NOW, boot=3, head=100, floor=20)


def snapshot(
    cursor: int,
    *deliveries: Delivery,
    generation: str = NOW,
    loss: Loss | None = None,
    filters: tuple[bytes, ...] = (b"t",),
) -> Snapshot:
    consumer = Consumer(1, b"dev", b"", b"A" * 16, generation, cursor, next_claim=2, next_copy=9)
    claims = (Claim(1, deliveries),) if deliveries else ()
    copies = {d.offset: Entry(0, b"t", b"", 1) for d in deliveries if d.state & OWN_COPY}
    subscriptions = tuple(Subscription(topic_filter, 1, 0) for topic_filter in filters)
    return Snapshot(consumer, subscriptions, claims, copies, frozenset(), loss)


LOST = Loss(b"t", 60)


def sent(offset: int, state: int = SENT) -> Delivery:
    return Delivery(offset, offset % 65535 + 1, 2, state)


@pytest.mark.parametrize(
    ("found", "position"),
    [
        (snapshot(50), 50),
        (snapshot(50, sent(40)), 39),
        (snapshot(50, sent(45, RECEIVED), sent(48)), 44),
        (
            snapshot(50, sent(1, SENT | OWN_COPY)),
            50,
        ),  # a retained copy has no offset in the history
        (snapshot(50, sent(1, RECEIVED | OWN_COPY), sent(30)), 29),
        (snapshot(10, sent(40)), 10),  # the cursor was moved back behind the delivery
        (snapshot(0), 0),
    ],
)
def test_a_position_is_just_before_the_oldest_entry_that_is_not_settled(
    found: Snapshot, position: int
) -> None:
    refused = verdict(replace(found, loss=LOST), LOG, on_generation_change="resume").error
    assert refused == ResumeHistoryUnavailable(position, 60, b"t")


TABLE: list[tuple[Snapshot, str, Verdict, str, int]] = [
    # snapshot, on_generation_change, verdict, reason, code (0 = none)
    (snapshot(50), "resume", Verdict.RESUME, "ok", 0),
    (snapshot(100), "resume", Verdict.RESUME, "ok", 0),
    # below the floor, but no needed message was deleted
    (snapshot(0), "resume", Verdict.RESUME, "ok", 0),
    (snapshot(50, sent(40)), "reset", Verdict.RESUME, "ok", 0),
    (snapshot(50, loss=LOST), "resume", Verdict.RESET, "history-pruned", 410),
    (snapshot(50, loss=LOST), "reset", Verdict.RESET, "history-pruned", 410),
    (snapshot(50, generation=BEFORE), "resume", Verdict.REBIND, "generation-changed", 409),
    (snapshot(50, generation=BEFORE), "reset", Verdict.RESET, "generation-changed", 409),
    (
        *(snapshot(50, generation=BEFORE, filters=()), "resume"),
        *(Verdict.REBIND, "generation-changed", 409),
    ),
    (snapshot(101), "resume", Verdict.RESET, "position-ahead", 409),
    (snapshot(101), "reset", Verdict.RESET, "position-ahead", 409),
    # A cursor or delivery beyond the head always resets the session, in any generation.
    (snapshot(101, generation=BEFORE), "resume", Verdict.RESET, "position-ahead", 409),
    (snapshot(50, sent(101)), "resume", Verdict.RESET, "position-ahead", 409),
    (snapshot(50, sent(101, RECEIVED)), "resume", Verdict.RESET, "position-ahead", 409),
    (snapshot(50, sent(900, SENT | OWN_COPY)), "resume", Verdict.RESUME, "ok", 0),
    # A pruned message resets the session even if the generation has changed too.
    (snapshot(50, generation=BEFORE, loss=LOST), "resume", Verdict.RESET, "history-pruned", 410),
]


@pytest.mark.parametrize(("found", "configured", "expected", "reason", "code"), TABLE)
@pytest.mark.promise("P21")
def test_the_verdict_follows_from_position_generation_and_loss(
    found: Snapshot, configured: str, expected: Verdict, reason: str, code: int
) -> None:
    finding = verdict(found, LOG, on_generation_change=configured)
    assert (finding.verdict, finding.reason) == (expected, reason)
    assert (0 if finding.error is None else finding.error.code) == code
    if expected is Verdict.RESUME:
        assert finding == Finding(Verdict.RESUME)


def test_a_refusal_names_the_stored_position_and_the_state_of_the_history() -> None:
    pruned = verdict(snapshot(50, loss=LOST), LOG, on_generation_change="resume").error
    assert pruned == ResumeHistoryUnavailable(50, 60, b"t")
    other = verdict(snapshot(50, generation=BEFORE), LOG, on_generation_change="resume").error
    assert other == DatabaseGenerationChanged(BEFORE, NOW, 50, 100)
    ahead = verdict(snapshot(101), LOG, on_generation_change="resume").error
    assert ahead == DatabaseGenerationChanged(NOW, NOW, 101, 100)
    assert "ahead" in str(ahead)


def test_an_empty_log_resumes_a_session_that_has_nothing() -> None:
    empty = replace(LOG, head=0, floor=0)
    assert verdict(snapshot(0), empty, on_generation_change="reset") == Finding(Verdict.RESUME)


@pytest.mark.parametrize("pending", Pending)
def test_notices_follow_the_documented_table(pending):
    rows = [line.replace("|", " ").split() for line in resume.__doc__.splitlines() if "|" in line]
    (row,) = (row for row in rows if row[0] == pending.name)
    columns = Verdict.RESUME, Verdict.SKIP, Verdict.REBIND, Verdict.RESET
    found = [resume.notice_after(Notice(pending), Finding(one)).pending.name for one in columns]
    assert found == row[1:5]


@pytest.mark.parametrize(("mode", "wanted"), [("resume", Verdict.REBIND), ("reset", Verdict.RESET)])
def test_skipping_a_gap_does_not_hide_a_changed_generation(mode, wanted):
    found = snapshot(50, generation=BEFORE, loss=LOST)
    finding = verdict(found, LOG, on_generation_change=mode, on_history_pruned="skip")
    assert (finding.verdict, finding.code) == (wanted, 409)


@pytest.mark.parametrize(
    ("state", "wanted"),
    [
        ({}, Verdict.RESET),
        ({"subscriptions": (Subscription(b"t", 1, 0),)}, Verdict.REBIND),
        ({"claims": (Claim(1, (sent(40),)),)}, Verdict.REBIND),
        ({"inbound": frozenset({7})}, Verdict.REBIND),
    ],
)
def test_a_restore_keeps_what_a_session_has_gained_since_an_unconfirmed_reset(state, wanted):
    empty = snapshot(50, generation=BEFORE, filters=())
    consumer = replace(empty.consumer, notice=Notice(Pending.RESET, 410, "deleted"))
    found = replace(empty, consumer=consumer, **state)
    assert verdict(found, LOG, on_generation_change="resume").verdict is wanted
