"""The common interface through which ``test_mqtt5.py`` drives each client library.

A device keeps its client id. Each ``up`` creates a new client object, as after a reboot, so only
the broker remembers the session.
"""

import abc
import asyncio
import threading
from collections.abc import Coroutine, Mapping
from typing import Any, Final, NamedTuple

from tests.support.waiting import REPLY_TIMEOUT_S, wait_until

HOST: Final = "127.0.0.1"
NEVER: Final = 0xFFFF_FFFF
"""Session Expiry Interval: never [MQTT5 3.1.2.11.2]."""


class Will(NamedTuple):
    """delay_s: Will Delay Interval."""

    topic: str
    payload: bytes
    delay_s: int


class Options(NamedTuple):
    """The options of a CONNECT. ``window`` is the Receive Maximum; 0 omits the property."""

    clean: bool = False
    expiry_s: int = NEVER
    window: int = 0
    will: Will | None = None


class Answer(NamedTuple):
    """A CONNACK. user: User Properties."""

    present: bool
    reason: int
    text: str
    user: Mapping[str, str]


class Got(NamedTuple):
    """A received message, with its User Properties (``user``) and its remaining expiry."""

    topic: str
    payload: bytes
    qos: int
    retain: bool
    user: tuple[tuple[str, str], ...] = ()
    expiry_s: int | None = None


class LibraryClient(abc.ABC):
    """A device that records messages (``got``), CONNACKs (``answers``) and DISCONNECT reason codes
    (``ends``).
    """

    def __init__(self, port: int, client_id: str) -> None:
        self.port = port
        self.client_id = client_id
        self.got: list[Got] = []
        self.answers: list[Answer] = []
        self.ends: list[int] = []

    def up(self, options: Options = Options()) -> Answer:  # noqa: B008 - immutable
        """Connect, and return the CONNACK."""
        before = len(self.answers)
        self.connect(options)
        wait_until(lambda: len(self.answers) > before, f"{self.client_id}: no CONNACK")
        return self.answers[-1]

    @abc.abstractmethod
    def connect(self, options: Options) -> None:
        """Begin to connect; ``answers`` gets the CONNACK."""

    @abc.abstractmethod
    def subscribe(self, topic_filter: str, qos: int) -> int:
        """Subscribe, and return the SUBACK's reason code."""

    @abc.abstractmethod
    def publish(
        self,
        topic: str,
        *payloads: bytes,
        qos: int = 1,
        expiry_s: int | None = None,
        user: tuple[tuple[str, str], ...] = (),
    ) -> None:
        """Publish, and wait until all is acknowledged."""

    @abc.abstractmethod
    def down(self) -> None:
        """DISCONNECT, if it is connected."""

    @abc.abstractmethod
    def cut(self) -> None:
        """Close the socket without a DISCONNECT."""

    @property
    def payloads(self) -> list[bytes]:
        return [got.payload for got in self.got]

    def has(self, *payloads: bytes) -> None:
        """Wait for these payloads, and assert that no others arrive.

        Order is checked only within each QoS, because most libraries deliver a QoS 2 message to the
        application only at its PUBREL.
        """
        wait_until(
            lambda: len(self.got) >= len(payloads), f"{self.client_id}: not everything arrived"
        )
        self.quiet()
        for qos in range(3):
            of_qos = [got.payload for got in self.got if got.qos == qos]
            in_order = [payload for payload in payloads if payload in of_qos]
            assert of_qos == in_order, f"{self.client_id}: {of_qos} is not {in_order}"
        assert sorted(self.payloads) == sorted(payloads), f"{self.payloads} is not {payloads}"

    def quiet(self) -> None:
        """Repeat a SUBSCRIBE round trip until no further message arrives during one."""
        before = -1
        while len(self.got) != before:
            before = len(self.got)
            self.subscribe(f"quiet/{self.client_id}", 0)


class Loop:
    """An event loop in a thread of its own, for libraries of coroutines."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine there, and wait for it."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(REPLY_TIMEOUT_S)

    def close(self) -> None:
        """Stop the loop and its thread."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(REPLY_TIMEOUT_S)
        self.loop.close()
