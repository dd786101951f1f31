"""Connects to a broker's admin listener. ``gate`` is the other end."""

import asyncio
import json
import os
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Final, Self
from urllib.parse import urlencode, urlsplit

from websockets.client import ClientProtocol
from websockets.http11 import Response
from websockets.uri import WebSocketURI

from broker_ext.admin.errors import CannotOperate, NoAnswer
from broker_ext.attach.greeting import RELEASE, BrokerBusy, LinkPurpose
from broker_ext.attach.link import SILENCE_S, ProgramLink
from broker_ext.attach.program_side.dialling import NameDialler
from broker_ext.attach.program_side.variables import (
    QUOTES,
    REMOVE_QUOTES,
    TOKEN,
    attach_token,
    tls_context,
    unknown_issuer_advice,
    wrong_token_advice,
)
from broker_ext.attach.tunnel import PIECE_BYTES, QUIET_LOG, LinkTunnel, TunnelCodec
from storage.system.clock import SystemClock
from storage.system.forks import CLOSED_IN_CHILD

CONNECT_S: Final = 5.0
"""How long one URL may take. A fresh attempt is faster than TCP's growing pauses."""
UPGRADE_S: Final = 2.0
"""A slower upgrade is repeated, because the broker's clock would seem that much earlier."""
KEEP_S: Final = SILENCE_S - 10
"""How long the connection of a request is kept for the next request."""
REUSE_S: Final = 600.0
"""A kept connection is used this long at most. It reads the clock of the broker late, so only the
upgrade limits the drift of its times."""
UPGRADES_MAX: Final = 32
"""How many threads connect at a time. The broker keeps only 100 connections without a token."""

PROXY_REFUSALS: Final = (401, 403)
_CERTIFICATE_CURES: Final = {
    9: "check this machine's clock",
    10: "renew the certificate, and reload the broker or its proxy",
    **dict.fromkeys((62, 64), "use a name that is in the certificate"),
}
"""By OpenSSL's code."""
_monotonic: Final = SystemClock().monotonic


class UpgradeFailed(NoAnswer):
    """A proxy or the broker has dropped a new connection. The next connection may well succeed."""


class BrokerUrl:
    """The URL of a broker, or those of a cluster's nodes with commas between. Raises ValueError."""

    def __init__(self, text: str) -> None:
        self._addresses = [_Address(one.strip()) for one in text.split(",")]
        self._text = text
        self._kept: list[RequestTunnel] = []

    def __reduce__(self) -> tuple[type[Self], tuple[str]]:
        return type(self), (self._text,)

    async def connect_link(self, link: ProgramLink, purpose: LinkPurpose) -> None:
        """Connect a link in the running event loop. Raises CannotOperate."""
        errors: list[CannotOperate] = []
        for address in self._addresses:
            codec = address.codec(purpose)
            with self._trying(address, codec, errors) as undo:
                tls, tunnel = address.tls, LinkTunnel(codec)
                opened = await address.dial_in_loop(CONNECT_S, undo)
                async with asyncio.timeout(CONNECT_S):
                    await link.loop.create_connection(
                        lambda: tunnel,  # noqa: B023 - is called at once
                        sock=opened,
                        ssl=tls,
                        server_hostname=address.host if address.is_secure else None,
                    )
                undo.callback(tunnel.abort)
                async with asyncio.timeout(UPGRADE_S):
                    await tunnel.is_settled.wait()
                if tunnel.is_closing():
                    raise ConnectionResetError(0, "the connection was closed")
                link.broker_s = codec.broker_s
                tunnel.carry(link)
                return
        raise max(errors, key=_weight)

    def connect_for_request(self, timeout_s: float) -> RequestTunnel:
        """Return a kept connection, or else a new one. Raises CannotOperate."""
        with suppress(IndexError):  # any thread may take the last one
            while not (kept := self._kept.pop()).is_usable():
                kept.socket.close()
            return kept
        began_s, upgrades = _monotonic(), _upgrades(self._text, os.getpid())
        if not upgrades.acquire(timeout=timeout_s):
            raise BrokerBusy(f"{self._text} does not answer")
        try:
            return self._upgrade(max(timeout_s - (_monotonic() - began_s), 0.05))
        finally:
            upgrades.release()

    def _upgrade(self, timeout_s: float) -> RequestTunnel:
        errors: list[CannotOperate] = []
        each_s = min(timeout_s / len(self._addresses), CONNECT_S)
        for address in self._addresses:
            codec = address.codec(LinkPurpose.WAIT)  # whose limit has room for idle connections
            with self._trying(address, codec, errors) as undo:
                tls, opened = address.tls, undo.enter_context(address.dial(each_s, undo))
                if tls is not None:
                    opened = undo.enter_context(
                        tls.wrap_socket(opened, server_hostname=address.host)
                    )
                    CLOSED_IN_CHILD.add(opened)
                opened.settimeout(min(each_s, UPGRADE_S))
                opened.sendall(codec.wrap())
                while not codec.has_clock:
                    codec.unwrap(opened.recv(PIECE_BYTES))
                return RequestTunnel(opened, codec, self._kept)
        raise max(errors, key=_weight)

    @contextmanager
    def _trying(
        self, address: _Address, codec: TunnelCodec, errors: list[CannotOperate]
    ) -> Iterator[ExitStack]:
        """Note why an address has failed, and try that address last from now on."""
        try:
            with ExitStack() as undo:
                yield undo
                undo.pop_all()
        except OSError as error:
            self._addresses = sorted(self._addresses, key=lambda one: one is address)
            errors.append(_explain(address.text, codec, error))


class _Address(NameDialler):
    """One URL. No error quotes an invalid URL, which may contain a secret."""

    def __init__(self, text: str) -> None:
        if text.startswith(QUOTES):
            raise ValueError(f"the URL of attach begins with a quote: {REMOVE_QUOTES}")
        try:
            parts = urlsplit(text)
            self.is_secure = {"https": True, "http": False, "http+insecure": False}[parts.scheme]
            self.port = parts.port or (443 if self.is_secure else 80)
            self.host = (parts.hostname or "").encode("idna").decode()
        except KeyError, ValueError:
            self.host = ""
        if not self.host or set(text) & set("@?# ") or not parts.path.isascii():
            raise ValueError(
                "attach must be True or False, or the URL of the broker's admin listener, such as "
                f"https://broker:8443. The token belongs in the variable {TOKEN}"
            )
        if parts.scheme == "http" and not _is_loopback(self.host):
            raise ValueError(
                f"{text} would send the token and all messages unencrypted: use https://, or "
                "http+insecure:// in a network that you trust"
            )
        self.text, self._path = text, parts.path.rstrip("/") + "/attach"
        super().__init__(self.host, self.port)

    @property
    def tls(self) -> ssl.SSLContext | None:
        """Raises CannotOperate."""
        return tls_context() if self.is_secure else None

    def codec(self, purpose: LinkPurpose) -> TunnelCodec:
        """Return a codec whose first bytes are the upgrade. Raises CannotOperate."""
        query = urlencode({"release": RELEASE, "purpose": purpose, "host": socket.gethostname()})
        uri = WebSocketURI(self.is_secure, self.host, self.port, self._path, query)
        protocol = ClientProtocol(uri, logger=QUIET_LOG)
        request = protocol.connect()
        request.headers["Authorization"] = f"Bearer {attach_token()}"
        request.headers["User-Agent"] = f"amqtt-durable/{RELEASE.partition('/')[0]}"
        protocol.send_request(request)
        return TunnelCodec(protocol)


class RequestTunnel:
    """The blocking socket of one request at a time. It is kept after a complete reply."""

    def __init__(
        self, opened: socket.socket, codec: TunnelCodec, kept: list[RequestTunnel]
    ) -> None:
        self.socket, self.broker_s = opened, codec.broker_s
        self._codec = codec
        self._kept = kept
        self._used_s = self._until_s = 0.0
        self._opened_s = _monotonic()

    def is_usable(self) -> bool:
        """Return False if the broker has closed the connection or soon will, and after a fork."""
        try:
            self.socket.setblocking(False)
            while _monotonic() < min(self._used_s + KEEP_S, self._opened_s + REUSE_S):
                self._codec.unwrap(self.socket.recv(PIECE_BYTES))
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return False

    def settimeout(self, timeout_s: float) -> None:
        """Limit the whole request, because the broker's clock keeps arriving."""
        self._used_s = _monotonic()
        self._until_s = self._used_s + timeout_s
        self.socket.settimeout(timeout_s)

    def sendall(self, data: bytes) -> None:
        self.socket.sendall(self._codec.wrap(data))

    def recv(self, size: int) -> bytes:
        while (left_s := self._until_s - _monotonic()) > 0:
            self.socket.settimeout(left_s)
            if payload := self._codec.unwrap(self.socket.recv(size)):
                return payload
        raise TimeoutError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self._kept.append(self)
        else:
            self.socket.close()


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@lru_cache
def _upgrades(_url: str, _pid: int) -> threading.Semaphore:
    return threading.Semaphore(UPGRADES_MAX)


def _explain(url: str, codec: TunnelCodec, error: OSError) -> CannotOperate:
    """Return an error whose class says who should try again.

    BrokerBusy: a call, until its time is up. UpgradeFailed: a call, a few times.
    Any other NoAnswer: only a start.
    """
    if (response := codec.response) is not None and response.status_code != 101:
        return _explain_response(url, response)
    if isinstance(error, ssl.SSLCertVerificationError):
        cure = _CERTIFICATE_CURES.get(error.verify_code) or unknown_issuer_advice()
        return CannotOperate(f"{url}: {error.verify_message} ({cure})")
    has_proxy = any(name.upper() == "HTTPS_PROXY" for name in os.environ)
    direct = " (the connection is direct, and ignores HTTPS_PROXY)" if has_proxy else ""
    if isinstance(error, TimeoutError):
        return BrokerBusy(f"{url} does not answer{direct}")
    reason = error.strerror or "the connection was closed"
    if isinstance(error, ssl.SSLError | ConnectionResetError | BrokenPipeError):
        return UpgradeFailed(f"{url}: {reason} (if this lasts, check the URL's scheme and port)")
    return NoAnswer(f"{url}: {reason}{direct}")


def _explain_response(url: str, response: Response) -> CannotOperate:
    status = response.status_code
    try:
        text = json.loads(response.body)["error"]["message"]
    except ValueError, LookupError, TypeError:
        text = (
            f"{url}: HTTP {status}, which does not come from a broker "
            "(check the URL's path, the proxy's rules and log, and that the broker runs)"
        )
        if status in PROXY_REFUSALS:
            return CannotOperate(text)
        # Any other status is an outage, because some proxies answer 404 while a broker restarts.
        return UpgradeFailed(text) if status == 502 else NoAnswer(text)
    if status == 401:
        text = f"{text}{wrong_token_advice()}"
    elif status == 404:
        text = (
            "the broker has no admin.attach_token_file or is older than 3.3.0, "
            "or the URL's path is wrong"
        )
    return (BrokerBusy if status == 503 else CannotOperate)(f"{url}: {text}")


def _weight(error: CannotOperate) -> tuple[bool, ...]:
    """A refusal says most. Otherwise a standby means that an owner is worth waiting for."""
    is_refusal = not isinstance(error, NoAnswer)
    return is_refusal, isinstance(error, BrokerBusy), isinstance(error, UpgradeFailed)
