"""Enhanced authentication (section 4.12): AUTH packets between a client and a plugin's method.

The broker has no method of its own. A plugin of amqtt provides one with two attributes:

    authentication_method: str      the name of the method, as clients send it
    def authentication_exchange(self, *, client_id: str) -> Exchange

The broker makes an ``Exchange`` for each CONNECT with this Authentication Method, and for each
re-authentication. Of amqtt's plugins, only ban lists and topic plugins are asked about such a
client. The broker answers an unknown method with 0x8C.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import NamedTuple, Protocol

from broker_ext.wire import (
    Auth,
    Connect,
    Properties,
    Property,
    PropertyValue,
    ProtocolError,
    Reason,
)

log = logging.getLogger("amqtt_durable.connection")


class Challenge(NamedTuple):
    """The result of ``Exchange.proceed`` that asks the client for more data, in an AUTH packet.

    data: the Authentication Data to send to the client, if any.
    """

    data: bytes | None = None


class Accepted(NamedTuple):
    """The result of ``Exchange.proceed`` that accepts the client.

    user: the authenticated user name in UTF-8, or empty for an anonymous client.
    data: the final Authentication Data to send to the client, if any.
    """

    user: bytes
    data: bytes | None = None


class Exchange(Protocol):
    """One MQTT 5 enhanced authentication of one client. Your plugin implements this interface."""

    async def proceed(self, data: bytes | None) -> Challenge | Accepted | None:
        """Handle the Authentication Data of the client's CONNECT or AUTH packet.

        Return a ``Challenge`` to continue, ``Accepted`` to accept the client, or None to refuse the
        client.
        """
        ...


def method_of(properties: Properties | None) -> bytes | None:
    """Return the Authentication Method of a packet."""
    method: bytes | None = properties.get(Property.AUTHENTICATION_METHOD) if properties else None
    return method


class Authentication:
    """The enhanced authentication of one connection, with its CONNECT and later.

    provide: makes an exchange for a method and a client id, or returns None for an unknown method.
    send: writes an AUTH packet.
    method: the Authentication Method of the CONNECT, or None if the client named no method.
    timeout_s: the time limit of one exchange.
    connack_properties: what a successful exchange adds to the CONNACK.
    in_progress: an exchange has begun and is not decided.
    """

    __slots__ = (
        "_answer",
        "_is_stopped",
        "_provide",
        "_send",
        "_timeout_s",
        "connack_properties",
        "in_progress",
        "method",
    )

    def __init__(
        self,
        provide: Callable[[bytes, bytes], Exchange | None],
        send: Callable[[Auth], None],
        *,
        method: bytes | None,
        timeout_s: float,
    ) -> None:
        self.method = method
        self.connack_properties: Properties | None = None
        self.in_progress = False
        self._provide = provide
        self._send = send
        self._timeout_s = timeout_s
        self._answer: asyncio.Future[bytes | None] | None = None
        self._is_stopped = False

    async def begin(self, connect: Connect) -> bytes | Reason:
        """Authenticate a CONNECT that names a method. Returns its user, or why it is refused."""
        assert self.method is not None
        exchange = self._provide(self.method, connect.client_id)
        if exchange is None:
            return Reason.BAD_AUTHENTICATION_METHOD
        accepted = await self._converse(exchange, connect.properties)
        if accepted is None:
            return Reason.NOT_AUTHORIZED
        self.connack_properties = self._properties(accepted.data)
        return accepted.user

    def begins_again(self, packet: Auth) -> bool:
        """Whether an AUTH packet may begin a re-authentication [MQTT5-4.12.1-1]."""
        return (
            packet.reason == Reason.RE_AUTHENTICATE
            and not self.in_progress
            and self.method is not None
            and method_of(packet.properties) == self.method
        )

    async def again(self, packet: Auth, client_id: bytes, user: bytes) -> Properties | None:
        """Re-authenticate a connected client.

        Returns the properties of the last AUTH packet, or None if the client is refused. A client
        that authenticates as a different user is also refused.
        """
        assert self.method is not None
        try:
            exchange = self._provide(self.method, client_id)
            if exchange is None:
                return None
            accepted = await self._converse(exchange, packet.properties)
        except Exception:
            # a bug in a plugin must not grant access
            log.exception("re-authentication of %r failed", client_id)
            return None
        if accepted is None or accepted.user != user:
            return None
        return self._properties(accepted.data)

    async def _converse(self, exchange: Exchange, first: Properties | None) -> Accepted | None:
        """Exchange packets until the method has decided, within the time limit.

        Returns None if the method refuses or the client has left.
        """
        data = first.get(Property.AUTHENTICATION_DATA) if first is not None else None
        self.in_progress = True
        try:
            async with asyncio.timeout(self._timeout_s):
                while True:
                    outcome = await exchange.proceed(data)
                    if self._is_stopped:
                        return None
                    if not isinstance(outcome, Challenge):
                        return outcome
                    self._answer = asyncio.get_running_loop().create_future()
                    self._send(Auth(Reason.CONTINUE_AUTHENTICATION, self._properties(outcome.data)))
                    data = await self._answer
                    if self._is_stopped:
                        return None
        except TimeoutError:
            return None
        finally:
            self.in_progress = False
            self._answer = None

    def answer(self, packet: Auth) -> None:
        """Handle the client's answer to a challenge.

        Raises MalformedPacket if the packet is no such answer [MQTT5-4.12.0-3], [MQTT5-4.12.0-5].
        """
        waiting = self._answer
        if (
            waiting is None
            or waiting.done()
            or packet.reason != Reason.CONTINUE_AUTHENTICATION
            or method_of(packet.properties) != self.method
        ):
            raise ProtocolError("an AUTH packet that nothing called for", "MQTT5-4.12.0-6")
        assert packet.properties is not None
        waiting.set_result(packet.properties.get(Property.AUTHENTICATION_DATA))

    def stop(self) -> None:
        """End the exchange, because the connection has ended."""
        self._is_stopped = True
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(None)

    def _properties(self, data: bytes | None) -> Properties:
        """Return the properties that every packet of an exchange has."""
        assert self.method is not None
        pairs: list[tuple[int, PropertyValue]] = [(Property.AUTHENTICATION_METHOD, self.method)]
        if data is not None:
            pairs.append((Property.AUTHENTICATION_DATA, data))
        return Properties(tuple(pairs))
