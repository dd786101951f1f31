"""Counts the demo's lost, duplicated and reordered readings, and formats the result."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

from rich.console import Group
from rich.text import Text

from broker_ext.cli.demo.receiver import WebhookFacts
from broker_ext.cli.tables import Table, terminal_width


class Reading(NamedTuple):
    """One message of a sensor.

    number: Readings count from 1 for each topic.
    """

    topic: str
    number: int


@dataclass(slots=True)
class Facts:
    """The counts of readings at one QoS.

    repeated: Readings that were delivered again, which QoS 1 allows.
    out_of_order: Readings that first arrived after a later one of the same topic.
    """

    published: int = 0
    delivered: int = 0
    lost: int = 0
    repeated: int = 0
    out_of_order: int = 0


class Run(NamedTuple):
    """The counts of one run.

    unacknowledged: Readings whose sensor saw no PUBACK or PUBCOMP.
    found: How often a returning client found its session.
    returns: How often a client returned.
    webhook: The counts of the webhook, or None if the run had none.
    """

    by_qos: dict[int, Facts]
    unacknowledged: int
    found: int
    returns: int
    webhook: WebhookFacts | None = None

    def broken(self) -> list[str]:
        """Return a description of each broken promise."""
        both = self.by_qos.values()
        counts = {
            "lost": sum(facts.lost for facts in both),
            "of QoS 2 repeated": self.by_qos[2].repeated,
            "out of order": sum(facts.out_of_order for facts in both),
            "never acknowledged": self.unacknowledged,
            "sessions gone": self.returns - self.found,
        }
        reasons = [f"{count:,} {what}" for what, count in counts.items() if count]
        return reasons + (self.webhook.broken() if self.webhook else [])


def judge(published: Mapping[str, int], got: Iterable[Reading]) -> dict[int, Facts]:
    """Count what became of the readings, by QoS.

    published: The number of readings of each topic. A topic's name ends with its QoS.
    got: The readings that the gateway received, in the order of arrival.
    """
    by_qos = {1: Facts(), 2: Facts()}
    arrived: dict[str, list[int]] = defaultdict(list)
    for topic, number in got:
        arrived[topic].append(number)
    for topic, count in published.items():
        facts = by_qos[int(topic[-1])]
        numbers = list(dict.fromkeys(arrived[topic]))
        facts.published += count
        facts.delivered += len(numbers)
        facts.lost += count - len(numbers)
        facts.repeated += len(arrived[topic]) - len(numbers)
        highest = accumulate(numbers, max)
        facts.out_of_order += sum(a < b for a, b in zip(numbers, highest, strict=True))
    return by_qos


def shown(run: Run, title: str) -> Group:
    """Return the result for the terminal: a table of counts, and whether the promises were kept."""
    rows = [
        [label, *(f"{getattr(facts, field):,}" for facts in run.by_qos.values())]
        for label, field in (
            ("published by the sensors", "published"),
            ("delivered to the gateway", "delivered"),
            ("lost", "lost"),
            ("delivered again (QoS 1 allows it)", "repeated"),
            ("out of order", "out_of_order"),
        )
    ]
    table = Table(["readings", *(f"QoS {qos}" for qos in run.by_qos)], rows, terminal_width())
    counts = [*table.heading(), *(line for row in rows for line in table.lines(row))]
    lines = [f"{run.found} of {run.returns} clients that came back found their session."]
    if run.webhook:
        lines.append(
            f"{run.webhook.delivered} of {run.webhook.published} alerts reached the webhook."
        )
    broken = run.broken()
    return Group(
        Text.assemble((title, "bold"), "\n", "\n".join(counts)),
        *lines,
        Text.assemble(
            ("BROKEN: ", "bold red") if broken else ("KEPT: ", "bold green"),
            ", ".join(broken) or "nothing was lost or out of order, and QoS 2 came exactly once.",
        ),
    )
