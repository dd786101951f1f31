"""Turns the program's calls for commands into what the rules of ``program_commands`` check.

An id has one *life* or several: a restore or ``keep_commands_for`` may end a life, and the next
``send`` then begins another. The first word of a command's payload is its id, and the second its
variant. Only the locks and the auditor subscribe to commands.
"""

from collections import defaultdict
from math import inf
from typing import NamedTuple

from tests.simulation.facts import Requested, Sent

LOCKS = ("lock1", "lock2")
AUDITOR = "auditor"
"""A client with a persistent session, which subscribes to the topics of all locks."""
REPLIES = "$due/replies"
REPLY_WAIT_S = 5
ROUNDING_S = 0.002
TIMER_S = 0.1
"""Without trouble, the broker notices a due time or an expiry within this time."""
SWEEP_S = 10.1
"""Within this time, the broker notices that a backlog has lost a command."""
KEEP_S = 86_400
"""The least time without ``keep_commands_for``."""
_WITHOUT_EFFECT = ("conflict", "full", "unavailable", "not found", "too late")


def topic_of(lock):
    return f"$due/locks/{lock}"


class Call(NamedTuple):
    """A ``Requested`` that may take effect between two times.

    is_certain: it has taken effect, or has found that an earlier call had the same effect.
    is_void: it must have no effect.
    """

    fact: Requested
    begin: float
    end: float
    is_certain: bool
    is_void: bool

    @classmethod
    def of(cls, time, fact):
        """For a call that no handler has made."""
        is_in_doubt = fact.result in ("interrupted", "no broker")
        end = time.of_program.by(fact.at) if is_in_doubt else fact.at
        is_certain = fact.result in ("stored", "cancelled")
        return cls(fact, fact.since, end, is_certain, fact.result in _WITHOUT_EFFECT)

    @property
    def counted_from(self):
        """The latest time from which a delay and an expiry count."""
        return self.end if self.fact.call else self.begin


class Life:
    """The calls and arrivals of an id, while the broker has to remember the id.

    sends: those that may have had an effect.
    firsts: the sends of which one has created the command, if any has.
    stored: from here on the command certainly exists.
    due, expired: the earliest and the latest time of each.
    until: from here on the id may be forgotten.
    """

    def __init__(self, calls, arrivals, until):
        self.id, self.until = calls[0].fact.id, until
        self.calls = [one for one in calls if one.fact.at < until]
        self.arrivals = [one for one in arrivals if one.at < until]
        self.sends = _possible([one for one in calls if one.begin < until], "send")
        self.cancels = _possible([one for one in calls if one.begin < until], "cancel")
        self.stored = min((one.end for one in self.sends if one.is_certain), default=inf)
        self.firsts = [one for one in self.sends if one.begin < self.stored]
        self.begin = min((one.begin for one in self.sends), default=inf)
        self.command = self.sends[0].fact.command if self.sends else None
        if self.command:
            latest = min(max(one.counted_from for one in self.firsts), self.stored)
            delay_s, expiry_s = self.command.delay_s, self.command.expiry_s
            earliest = min(one.begin - one.fact.early_s for one in self.sends)
            self.due = earliest + delay_s - ROUNDING_S, latest + delay_s + ROUNDING_S
            self.expired = self.due[0] + expiry_s, self.due[1] + expiry_s
            if deadline := self.command.deadline:
                self.expired = deadline - ROUNDING_S, deadline + ROUNDING_S

    def __str__(self):
        return f"command {self.id}"

    def arrivals_at(self, client):
        return [one for one in self.arrivals if one.link.client == client]


def _possible(calls, verb):
    return [one for one in calls if one.fact.verb == verb and not one.is_void]


def replies_by_id(evidence):
    """Return the payload and the message of each reply, by the id that the reply names."""
    replies = defaultdict(dict)
    for one in evidence.of(Sent):
        if getattr(one.packet, "topic", b"").decode().startswith(REPLIES):
            key, _, command_id = one.packet.payload.decode().split()
            replies[command_id][one.packet.payload] = evidence.messages[key]
    return replies


def keep_s(time):
    """Return how long after its expiry an id is certainly remembered."""
    return time.lowest("keep_commands_for", default=KEEP_S)


def lives(time, calls, arrivals):
    """Yield the lives of one id. What follows an uncertain end of a life is left out."""
    life = Life(calls, arrivals, inf)
    if life.command is None:
        yield life
        return
    forgotten = max(life.expired[0], life.begin) + keep_s(time)
    restores = time.restores_in(life.begin, forgotten)
    restore = next((one for one in restores if one.made < life.stored), None)
    yield Life(calls, arrivals, restore.at if restore else forgotten)
    if restore and restore.made < life.begin:
        later = [one for one in calls if one.end > restore.at]
        if later and all(one.begin > restore.at for one in later):
            yield from lives(time, later, [one for one in arrivals if one.at > restore.at])
