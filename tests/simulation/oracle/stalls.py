"""Checks that a broker without a fault answers each client within STALL_S."""

from tests.simulation.facts import Got, Trouble
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import first_free

STALL_S = 3.0
"""The longest wait for the next acknowledgement, even at a limit."""
NATS_TIMEOUT_S = 5.0
"""The time after which a broker repeats an unanswered request to NATS."""
_OF_NATS = ("NATS", "is unplugged", "is paused")
"""Faults in which a request to NATS may be lost."""
_REQUESTS = {"Connect", "Publish", "Pubrel", "Subscribe", "Unsubscribe"}
_ANSWERS = {"Connack", "Puback", "Pubrec", "Pubcomp", "Suback", "Unsuback"}


def findings(evidence, _outcomes):
    time = evidence.time
    ends = (one for one in evidence.of(Trouble) if not one.begins)
    losses = (one.at for one in ends if any(word in one.what for word in _OF_NATS))
    busy = sorted([*time.troubles, *((at, at + NATS_TIMEOUT_S) for at in losses)])
    for link in (one for links in evidence.links.values() for one in links):
        until = min(link.alive, link.replaced, time.last)
        for since, answered, request in _waits(link, until):
            if answered - since > STALL_S and (due := first_free(busy, since, STALL_S)) < answered:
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
