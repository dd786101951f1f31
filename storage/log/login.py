"""How a node logs in to NATS: TLS, a client certificate, credentials or a password."""

import re
import ssl
from base64 import b32decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlparse

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from storage.api.errors import StoreUnusable


@dataclass(frozen=True, slots=True)
class Login:
    """The credentials and TLS settings for connections to NATS.

    With any TLS option, nothing is sent without TLS, regardless of the URL's scheme.

    credentials: a credentials file, as `nsc` writes it.
    ca_file: the CA that signs the servers' certificates.
    cert_file: the client certificate.
    key_file: the key of the client certificate.
    handshake_first: the servers expect the TLS handshake before they send INFO.
    make_tls: creates a context that trusts its argument ``ca_file``, or the system's CAs for "".
        A connection with TLS requires this function.
    loaded: the ``options`` in use. The connections fill this if it is empty, and at each reload.
    """

    credentials: Path | None = None
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    handshake_first: bool = False
    make_tls: Callable[..., ssl.SSLContext] | None = None
    loaded: dict[str, Any] = field(default_factory=dict, repr=False, compare=False)

    def options(self, server: str) -> dict[str, Any]:
        """Read the files, and return the options for nats-py. Raises StoreUnusable.

        A user and password in the URL ``server`` apply to all servers.
        """
        options: dict[str, Any] = {"tls_handshake_first": self.handshake_first}
        address = urlparse(server)
        if address.password is not None:
            options["user"] = unquote(address.username or "")
            options["password"] = unquote(address.password)
        elif address.username:
            options["token"] = unquote(address.username)
        if self.credentials is not None:
            with _reading(self.credentials, "NATS credentials"):
                options |= _credentials(self.credentials)
        if self.ca_file or self.cert_file or address.scheme == "tls":
            assert self.make_tls is not None
            with _reading(self.ca_file, "a CA certificate in PEM"):
                tls = options["tls"] = self.make_tls(ca_file=str(self.ca_file or ""))
            if self.cert_file is not None:
                both = f"{self.cert_file}, {self.key_file}"
                with _reading(both, "a certificate and its unencrypted key in PEM"):
                    tls.load_cert_chain(self.cert_file, self.key_file, password="")
        return options


@contextmanager
def _reading(file: object, content: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:  # the error's text may quote a secret from the file
        cause = f" ({error.reason})" if isinstance(error, ssl.SSLError) and error.reason else ""
        raise StoreUnusable(str(file), f"it cannot be read as {content}{cause}") from error


def _credentials(file: Path) -> dict[str, Any]:
    jwt, seed = re.findall(r"-+BEGIN [^\n]+\n\s*(\S+)", file.read_text(encoding="utf-8-sig"))
    secret = b32decode(seed + "=" * (-len(seed) % 8))[2:34]  # two bytes say what the key is for
    key = Ed25519PrivateKey.from_private_bytes(secret)
    return {
        "user_jwt_cb": jwt.encode,
        "signature_cb": lambda nonce: b64encode(key.sign(nonce.encode())),
    }
