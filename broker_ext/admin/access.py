"""Authorizes a request to the admin listener by its headers. Pure.

Rule 1. The token may do everything.
Rule 2. On loopback, everybody else may read.
Rule 3. A page of another origin may do nothing but link to here. A browser names the origin, or at
        least says that the request is for another site.
Rule 4. Without the token, the Host header must be an IP address or localhost. Another name may
        belong to an attacker who points it at this machine (DNS rebinding).
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from hmac import compare_digest
from urllib.parse import urlsplit

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.operations import Caller


class AdminAccess:
    """The access rules of one admin listener.

    token: The secret that permits everything.
    is_open: Whether requests without the token may read (rule 2).
    """

    def __init__(self, token: str, *, is_open: bool) -> None:
        self.token = token
        self.is_open = is_open

    def caller(self, headers: Mapping[str, str], address: str) -> Caller:
        """Identify the sender of a request.

        address: The peer's address, for the log.
        Raises OperationRefused if the sender may not even read.
        """
        host = headers.get("Host", "")
        origin = headers.get("Origin")
        is_embedded = (
            headers.get("Sec-Fetch-Site") in {"cross-site", "same-site"}
            and headers.get("Sec-Fetch-Dest") != "document"
        )
        if is_embedded or (origin is not None and _host_of(origin) != host.lower()):
            raise OperationRefused(403, "cross-origin requests are not allowed")
        kind, _, given = headers.get("Authorization", "").partition(" ")
        if kind.lower() == "bearer":
            if compare_digest(given.strip().encode(errors="replace"), self.token.encode()):
                return Caller(address, may_write=True)
            raise OperationRefused(401, "wrong admin token")
        if not self.is_open:
            raise OperationRefused(401, "the admin token is required")
        if not _is_plain(host):
            raise OperationRefused(
                403, "without the token, Host must be an IP address or localhost"
            )
        return Caller(address, may_write=False)


def _host_of(origin: str) -> str:
    """Return the host and port of an origin, or "" if the origin is malformed."""
    try:
        return urlsplit(origin).netloc.lower()
    except ValueError:
        return ""


def _is_plain(host: str) -> bool:
    """Return whether a Host header is an IP address or localhost, which DNS cannot rebind."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return False
    if name == "localhost":
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
