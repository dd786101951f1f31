"""Progress: a broker without trouble leaves no client waiting for long."""

from __future__ import annotations

from tests.simulation.facts import Got
from tests.simulation.judge.evidence import Finding

STALL_S = 3.0
"""A client that waits for answers gets the next one within this, also at a limit."""
_REQUESTS = {"Connect", "Publish", "Pubrel", "Subscribe", "Unsubscribe"}
_ANSWERS = {"Connack", "Puback", "Pubrec", "Pubcomp", "Suback", "Unsuback"}


def findings(evidence, _fates):
    time = evidence.time
    for link in (one for links in evidence.links.values() for one in links):
        until = min(link.alive, link.replaced, time.last)
        for since, answered, request in _waits(link, until):
            if answered - since > STALL_S and (due := time.by(since, STALL_S)) < answered:
                text = f"{link} waits {answered - since:.1f} s for the answer to its {request}"
                yield Finding("stalled", text, due, link.client)
                break


def _waits(link, until):
    """Yield begin and end of each wait for the next answer, and the oldest open request."""
    waiting, since = [], 0.0
    for fact in (one for one in link.packets if one.at < until):
        kind = type(fact.packet).__name__
        if type(fact) is Got and kind in _ANSWERS and waiting:
            yield since, fact.at, waiting.pop(0)
            since = fact.at
        elif type(fact) is not Got and kind in _REQUESTS and getattr(fact.packet, "qos", 1):
            since = since if waiting else fact.at
            waiting.append(kind.upper())
    if waiting:
        yield since, until, waiting[0]
