"""Admits the programs that connect to the admin listener.

aiohttp reads the upgrade request, because a proxy may send it on a connection that has carried
other requests. The gate then replaces the transport's protocol, as asyncio allows. For aiohttp, the
request lasts until its protocol is told of the connection's end. So none of its internals are used.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Collection
from contextlib import suppress
from hmac import compare_digest
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from websockets.datastructures import Headers
from websockets.http11 import Request
from websockets.protocol import OPEN, SERVER, Protocol
from websockets.server import ServerProtocol

from broker_ext.admin.errors import OperationRefused
from broker_ext.attach.link import ProgramLink
from broker_ext.attach.tunnel import PIECE_BYTES, QUIET_LOG, LinkTunnel, TunnelCodec
from broker_ext.metrics.log_limits import LoggedSubjects
from storage.api import settle
from storage.system.clock import SystemClock

if TYPE_CHECKING:
    from aiohttp import web

log = logging.getLogger("amqtt_durable.program")

WRONG_TOKEN: Final = "wrong attach token: use a line of the broker's admin.attach_token_file"  # noqa: S105
NO_UPGRADE: Final = "the proxy must pass WebSocket upgrades: see `amqtt-durable docs proxies`"
FORWARDED_MAX: Final = 3
"""How many addresses of ``X-Forwarded-For`` are shown."""

type AdmitRemote = Callable[[str, str, str, str], ProgramLink]
"""Like ``AdmitProgram``, and also gets the name and the address of the program's host."""


class RemoteGate:
    """A ``ProgramGate``. Its tokens are not the admin token, and open no other route."""

    def __init__(self, admit: AdmitRemote) -> None:
        self._admit = admit
        self._tokens: set[bytes] = set()
        self._tunnels: dict[LinkTunnel, bytes] = {}
        """The token of each connection."""
        self._logged = LoggedSubjects(SystemClock().monotonic)

    def use_tokens(self, tokens: Collection[str]) -> None:
        self._tokens = {f"Bearer {one}".encode() for one in tokens}
        for tunnel in [one for one, token in self._tunnels.items() if token not in self._tokens]:
            tunnel.abort()

    def take(self, request: web.Request) -> asyncio.Future[None]:
        if "Origin" in request.headers:
            raise OperationRefused(403, "a web page cannot attach")
        token = request.headers.get("Authorization", "").encode(errors="replace")
        if not any(compare_digest(token, one) for one in self._tokens):
            raise self._refusal(request, 401, WRONG_TOKEN)
        upgrade = Request(request.path, Headers(request.headers.items()))
        response = ServerProtocol(logger=QUIET_LOG).accept(upgrade)
        if response.status_code != 101:
            raise self._refusal(request, 426, NO_UPGRADE)
        if (transport := request.transport) is None or transport.is_closing():
            raise OperationRefused(400, "the connection has ended")
        release, purpose, host = (
            re.sub(r"[^\w.+/-]", "", request.query.get(name, "")[:64], flags=re.ASCII)
            for name in ("release", "purpose", "host")
        )
        link = self._admit(release, purpose, host or "another host", _address(request))
        http, ended = transport.get_protocol(), link.loop.create_future()

        def lost(tunnel: LinkTunnel) -> None:
            del self._tunnels[tunnel]
            http.connection_lost(None)
            settle(ended, None)

        protocol = Protocol(SERVER, state=OPEN, max_size=PIECE_BYTES, logger=QUIET_LOG)
        tunnel = LinkTunnel(TunnelCodec(protocol), lost)
        self._tunnels[tunnel] = token
        transport.set_protocol(tunnel)
        transport.write(response.serialize())
        tunnel.connection_made(transport)
        tunnel.carry(link)
        return ended

    def _refusal(self, request: web.Request, code: int, text: str) -> OperationRefused:
        """Log once a minute. Not in ``problems``, because any stranger can be refused."""
        if self._logged.may_log(code):
            log.warning("a program at %s cannot attach: %s", _address(request), text)
        return OperationRefused(code, text)


def _address(request: web.Request) -> str:
    """Return the peer's address, after the addresses that proxies report. Only the last is sure."""
    reported, addresses = ",".join(request.headers.getall("X-Forwarded-For", ())).split(","), []
    for text in *reported[-FORWARDED_MAX:], request.remote or "":
        with suppress(ValueError):
            address = ip_address(text.strip().partition("%")[0])  # a scope may be any text
            addresses.append(str(getattr(address, "ipv4_mapped", None) or address))
    return " via ".join(addresses)
