"""Sends a webhook's states, and repeats the newest state if an older one has replaced it.

``sinks.state_order`` defines states and their keys, and ``sinks.newest_states`` remembers them.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from broker_ext.sinks.newest_states import NewestStates, SentState
from broker_ext.sinks.outgoing import Outgoing
from broker_ext.sinks.qos0_buffer import Qos0Buffer
from broker_ext.sinks.send_result import SendResult
from broker_ext.sinks.state_order import StateOrder, key_of
from storage.api.errors import StoreError
from storage.api.outbox import Failure

OWED_REPEATS_MAX: Final = 1000
_FINAL: Final = frozenset({Failure.NONE, Failure.REJECTED, Failure.EXPIRED})

type Send = Callable[[Outgoing], Awaitable[SendResult]]


class StateSends:
    """The sends of one webhook's states, with either QoS.

    qos0: the buffer, or None if no message is sent from there.
    send: makes one request.
    may_overtake: tells whether a send may pass stored messages that have not failed.
    """

    def __init__(
        self,
        newest: NewestStates,
        order: StateOrder,
        qos0: Qos0Buffer | None,
        send: Send,
        may_overtake: Callable[[], bool],
    ) -> None:
        self._newest = newest
        self._order = order
        self._qos0 = qos0
        self._send = send
        self._may_overtake = may_overtake
        self._owe_repeat: deque[int] = deque(maxlen=OWED_REPEATS_MAX)
        """The ids of delivered states that are retried only to repeat a newer state."""

    async def send(self, key: bytes, state: SentState, send: Send) -> SendResult:
        """Send a state, and then the newest state of its key, if the former has replaced that.

        A failed repeat is returned as a refusal of the older state, whose retry is only the repeat.

        send: sends the state itself.
        """
        if self._may_overtake():
            self._newest.guard(key)
        number = state.outgoing.id
        if is_delivered := number in self._owe_repeat:
            self._owe_repeat.remove(number)
        elif (sent := await send(state.outgoing)).failure:
            # An earlier state may have left its repeat to this one, which then stays to retry it.
            again = await self._repeat_newest(key)
            return again if again.failure and sent.failure in _FINAL else sent
        try:
            await self._newest.recall(key, state)
        except StoreError:
            return SendResult(Failure.UNEXPECTED, "the store cannot be read")
        if not is_delivered:
            self._newest.note_accepted(key, state)
            if self._qos0 is not None:
                self._qos0.drop_unwanted(key)
        if (sent := await self._repeat_newest(key)).failure:
            self._owe_repeat.append(number)
        return sent

    async def _repeat_newest(self, key: bytes) -> SendResult:
        while (replaced := self._newest.replaced(key)) and not self._has_follower(key):
            newest, repeat = replaced
            if (sent := await self._send(repeat)).failure not in _FINAL:
                return sent._replace(is_refused=True)
            self._newest.note_accepted(key, newest)
        return SendResult()

    def _has_follower(self, key: bytes) -> bool:
        """Return whether another state of a key is sent soon, which makes a repeat useless now."""
        waiting = () if self._qos0 is None else self._qos0.of_topic(key)
        return self._order.has_others(key) or any(key_of(one.entry) for one in waiting)
