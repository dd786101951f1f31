"""A backend's iterators over the history, from a position that the backend stores.

The network runs only while the caller waits for a message. So nothing piles up behind a slow
caller; if the keep alive runs out meanwhile, the follower reconnects and resumes.
"""

import asyncio
import secrets
import threading
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from typing import Self

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion

from broker_ext.client.connection import POLL_S, check_callback_api, keepalive_s
from broker_ext.client.follower_protocol import FollowerProtocol
from broker_ext.client.message import Message, Position
from broker_ext.system.sockets import is_proactor, wait_in_thread
from broker_ext.system.thread_pool import pool
from broker_ext.values.amounts import Duration
from broker_ext.wire import valid_filter


class _BaseFollower:
    """The arguments and the position, which both kinds of follower have."""

    def __init__(
        self,
        filters: str | Iterable[str],
        host: str = "127.0.0.1",
        port: int = 1883,
        *,
        position: tuple[str, int] | None = None,
        previous: int = 0,
        client: Client | None = None,
        keepalive: Duration = 60,
    ) -> None:
        names = [filters] if isinstance(filters, str) else list(filters)
        if not names or not all(valid_filter(name.encode()) for name in names):
            raise ValueError("filters must be at least one valid topic filter")
        if client is None:
            # A broker with shards recognizes a follower by the prefix of its client id.
            client_id = f"follower{secrets.token_hex(7)}"
            client = Client(
                CallbackAPIVersion.VERSION2, client_id, protocol=MQTTProtocolVersion.MQTTv5
            )
        if client.protocol != MQTTProtocolVersion.MQTTv5:
            raise ValueError("a follower needs a client with protocol=MQTTv5")
        check_callback_api(client)
        start = None if position is None else Position(position[0], int(position[1]))
        self._following = FollowerProtocol(client, names, start, previous)
        self._connection = self._following.connection
        self._stopped = threading.Event()
        client.connect_async(host, port, keepalive_s(keepalive), clean_start=True)

    @property
    def position(self) -> Position:
        """Where to resume: after the last message that was yielded, or where the follower began."""
        if self._following.position is None:
            raise RuntimeError("the follower has not reached the broker yet")
        return self._following.position

    def stop(self) -> None:
        """End the iteration. Another thread or task may call this method."""
        self._stopped.set()


class Follower(_BaseFollower):
    """Yields each stored message of some topic filters once, in order, across reconnects.

    filters: one topic filter, or several.
    host: the broker's host.
    port: the broker's port.
    position: the follower resumes after this ``Position``, or (generation, offset) row.
    previous: without a position, the follower begins with the last N stored messages.
    client: an MQTT 5 paho client with your credentials and TLS settings, not connected. The
        follower sets its callbacks, runs its network loop and acknowledges its messages. The
        client must have ``CallbackAPIVersion.VERSION2``.
    keepalive: the Keep Alive, as seconds, as a text such as "1m", or as a timedelta.

    Entering the ``with`` block waits for the broker to accept the position. Entering and iterating
    raise GenerationChanged (409), HistoryUnavailable (410) or Refused. The follower logs any other
    failure as a warning, and tries again.
    """

    def __enter__(self) -> Self:
        while not self._connection.is_ready and not self._stopped.is_set():
            self._step()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._connection.client.disconnect()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message:
        while not self._stopped.is_set():
            if message := self._following.take():
                return message
            self._step()
        raise StopIteration

    def _step(self) -> None:
        """Connect, or handle one packet. Raises Refused."""
        connection = self._connection
        connection.check()
        if not connection.is_offline:
            connection.exchange(is_readable=connection.wait())
        elif not self._stopped.wait(connection.pause_s()):
            connection.connect()


class AsyncFollower(_BaseFollower):
    """A ``Follower`` for asyncio, with the same arguments and errors.

    Use it with ``async with`` and ``async for``, from one task at a time. A cancelled wait, as in
    ``asyncio.timeout``, loses no message, and the iteration may go on afterwards.
    """

    _connecting: Future[None] | None = None
    """paho's connect blocks, so it runs in a thread, which a cancellation does not stop."""

    async def __aenter__(self) -> Self:
        try:
            while not self._connection.is_ready and not self._stopped.is_set():
                await self._step()
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        while not self._stopped.is_set():
            if message := self._following.take():
                return message
            await self._step()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """End the iteration, and disconnect."""
        self.stop()
        client = self._connection.client
        if self._connecting is None:
            client.disconnect()
        else:
            self._connecting.add_done_callback(lambda _: client.disconnect())

    async def _step(self) -> None:
        """Connect, or handle one packet. Raises Refused."""
        connection = self._connection
        if self._connecting is not None:
            await asyncio.wait([asyncio.wrap_future(self._connecting)], timeout=POLL_S)
            if self._connecting.done():
                finished, self._connecting = self._connecting, None
                finished.result()
            return
        connection.check()
        if not connection.is_offline:
            is_readable = False
            try:
                is_readable = await self._wait()
            finally:  # even when cancelled, so that short timeouts do not suppress PINGREQ
                if not self._stopped.is_set():
                    connection.exchange(is_readable=is_readable)
        elif pause_s := connection.pause_s():
            await asyncio.sleep(min(pause_s, POLL_S))
        else:
            self._connecting = pool().submit(connection.connect)

    async def _wait(self) -> bool:
        """Wait up to POLL_S for the socket, and return whether it is readable."""
        if self._connection.has_unread:
            await asyncio.sleep(0)  # a backlog must not keep other tasks from running
            return True
        loop, client = asyncio.get_running_loop(), self._connection.client
        descriptor, is_ready = self._connection.fileno(), asyncio.Event()
        if is_proactor(loop):
            return await wait_in_thread(descriptor, POLL_S, wants_write=client.want_write())

        def stop_watching(*_: object) -> None:
            if client.on_socket_close is stop_watching:
                client.on_socket_close = None
                loop.remove_reader(descriptor)
                loop.remove_writer(descriptor)

        # another task may close the socket, and the next socket may then get the same descriptor
        client.on_socket_close = stop_watching
        loop.add_reader(descriptor, is_ready.set)
        if client.want_write():
            loop.add_writer(descriptor, is_ready.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await is_ready.wait()
        finally:
            stop_watching()
        return is_ready.is_set()
