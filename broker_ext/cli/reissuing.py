"""Carries out `outbox reissue`, and says what has become of the messages."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus
from itertools import batched
from time import sleep
from typing import TYPE_CHECKING, Final, NamedTuple

import typer

from broker_ext.admin.errors import OperationRefused
from broker_ext.cli.advice import data_option
from broker_ext.cli.broker_or_store import BrokerOrStore
from broker_ext.cli.printing import readable
from broker_ext.system.command_lines import command

if TYPE_CHECKING:
    from broker_ext.admin.responses import OutboxMessage, RefusedLetter, Reissued, ReissuedMany

IDS_MAX: Final = 500
"""The most messages of one request."""
PAUSES_S: Final = (0.05, 0.15, 0.3, 0.5)
"""The pauses before each look at the outcomes. A slower receiver's messages count as queued."""
OUTCOMES: Final = {
    "delivered": "delivered",
    "handed_over": "passed to the session of a client or bridge, whose answer is not known here",
    "dead": "failed again",
    "other": "expired, superseded or deleted",
    "pending": "still queued",
}


class ReissueResult(NamedTuple):
    """The answers to all requests of a reissue. The fields are the keys of `--json`."""

    reissued: list[Reissued]
    refused: list[RefusedLetter]
    skipped: list[RefusedLetter]


def in_arrival_order(letters: Iterable[OutboxMessage]) -> tuple[list[int], Counter[str]]:
    """Return the sorted ids of some dead letters, and count the topics of the foreign ones."""
    found, foreign = [], Counter[str]()
    for letter in letters:
        found.append((letter["arrival_order"], letter["id"]))
        if "is_foreign" in letter and not letter["outdated"]:
            foreign[letter["topic"]] += 1
    return [message_id for _, message_id in sorted(found)], foreign


def reissue_letters(
    target: BrokerOrStore, ids: Sequence[int], options: Mapping[str, object], *, prints: bool
) -> ReissueResult:
    """Reissue dead letters in the given order. Raises CannotOperate.

    options: the other arguments of ``outbox_reissue_many``.
    prints: name each new message at once, because a later request may fail.
    """
    result = ReissueResult([], [], [])
    for some in batched(ids, IDS_MAX, strict=False):
        answer: ReissuedMany = target.ask("outbox_reissue_many", message_ids=some, **options)
        result.reissued.extend(answer["reissued"])
        for one in answer["refused"]:
            if one["code"] == HTTPStatus.FAILED_DEPENDENCY and not result.reissued:
                raise OperationRefused(one["code"], one["error"])  # the same for every message
            is_skipped = one["code"] == HTTPStatus.PRECONDITION_FAILED
            (result.skipped if is_skipped else result.refused).append(one)
        for reissued in answer["reissued"] if prints else ():
            _print_reissued(reissued)
    return result


def _print_reissued(reissued: Reissued) -> None:
    name = f"message {reissued['message_id']}"
    typer.echo(f"{name} is reissued as {reissued['new_id']}")
    if outdated := reissued.get("outdated"):
        typer.echo(f"amqtt-durable: warning: {name} is {outdated}, and is sent anyway", err=True)


def print_outcomes(target: BrokerOrStore, new_ids: list[int]) -> None:
    """Wait a moment for a running broker to send the new messages, and print what is known."""
    counts, pending = Counter[str](), new_ids
    for pause_s in () if target.is_stopped else PAUSES_S:
        if not pending:
            break
        sleep(pause_s)
        asked, pending = pending, []
        for some in batched(asked, IDS_MAX, strict=False):
            outcomes = target.ask("outbox_outcomes", message_ids=some)
            pending += outcomes.pop("pending")
            counts.update(outcomes)
    counts["pending"] = len(pending)
    if new_ids:
        typer.echo(", ".join(f"{counts[key]:,} {OUTCOMES[key]}" for key in OUTCOMES if counts[key]))


def warn_of_foreign(sink: str, address: str, topics: Counter[str]) -> None:
    """Say who gets the messages of a former account. Only a running broker knows the address."""
    account = (
        f"present account at {readable(address)}"
        if address
        else "account of the broker's last run (see that run's configuration: the store keeps no "
        "address)"
    )
    examples = ", ".join(repr(readable(topic)) for topic, _ in topics.most_common(3))
    typer.echo(
        f"amqtt-durable: warning: {topics.total():,} message(s) of sink {sink!r} go to its "
        f"{account}, which has had no filter for their topics, such as {examples}",
        err=True,
    )


def report_foreign(
    target: BrokerOrStore, selection: Sequence[str], skipped: Iterable[RefusedLetter]
) -> None:
    """Say how many messages of a former account were skipped, and how to send them."""
    if ids := [one["message_id"] for one in skipped if one.get("skipped") == "foreign"]:
        data = data_option(target.data)
        typer.echo(
            f"amqtt-durable: skipped {len(ids):,} message(s), because the sink's present account "
            f"has had no filter for their topics. {command('outbox', 'show', str(ids[0]), *data)} "
            "shows the first. If this account may have them, run "
            f"{command('outbox', 'reissue', *selection, '--foreign', *data)}.",
            err=True,
        )
