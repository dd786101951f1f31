"""Client certificates: which are accepted, which are revoked, and whom they name."""

from __future__ import annotations

import logging
import re
import ssl
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import NameOID

from broker_ext.config.access import ListenerAccess
from broker_ext.config.text_files import read_text
from storage.system.clock import SystemClock

log = logging.getLogger("amqtt_durable.access")

_CRL: Final = re.compile(r"-----BEGIN X509 CRL-----[^-]+-----END X509 CRL-----")
_SAN_KINDS: Final = {"san_dns": "DNS", "san_email": "email", "san_uri": "URI"}
_OPENSSL_NAMES: Final = {
    NameOID.EMAIL_ADDRESS: "emailAddress",
    NameOID.SERIAL_NUMBER: "serialNumber",
    NameOID.STREET_ADDRESS: "street",
    NameOID.POSTAL_CODE: "postalCode",
    NameOID.GIVEN_NAME: "GN",
    NameOID.SURNAME: "SN",
    NameOID.TITLE: "title",
    NameOID.DN_QUALIFIER: "dnQualifier",
}


class Tls:
    """The TLS context and the CRLs of one listener.

    A reload makes a new context, so that no revoked client can resume an earlier TLS session.

    context: has the broker's certificate and the CAs.
    options: the listener's access options, which are applied to the context.
    Raises ValueError.
    """

    def __init__(self, context: ssl.SSLContext, options: ListenerAccess) -> None:
        self.context = context
        self._revoked: set[tuple[x509.Name, int]] = set()
        if options.require_certificate:
            context.verify_mode = ssl.CERT_REQUIRED
            # Python 3.13 turns this on, and refuses the certificates of many private CAs
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if options.min_tls_version == "1.3":
            context.minimum_version = ssl.TLSVersion.TLSv1_3
        if options.crl_file:
            self._load_crls(Path(options.crl_file).expanduser())

    def _load_crls(self, file: Path) -> None:
        trusted = self.context.cert_store_stats()["x509"]
        try:
            self.context.load_verify_locations(file)
            crls = [x509.load_pem_x509_crl(pem.encode()) for pem in _CRL.findall(read_text(file))]
        except (ssl.SSLError, ValueError):
            crls = []
        except OSError as error:
            raise ValueError(f"{file}: {error.strerror}") from None
        if not crls:
            raise ValueError(f"{file}: expected certificate revocation lists in PEM")
        if self.context.cert_store_stats()["x509"] != trusted:  # OpenSSL would trust it
            raise ValueError(f"{file}: it has a certificate that is not in cafile")
        self.context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        for crl in crls:
            issuer, expiry = crl.issuer, crl.next_update_utc
            self._revoked.update((issuer, entry.serial_number) for entry in crl)
            if expiry is not None and expiry.timestamp() * 1000 < SystemClock().now_ms():
                log.warning("%s expired at %s: all clients of its CA are refused", file, expiry)

    def revokes(self, peer: ssl.SSLObject) -> bool:
        """Whether the certificate of an established connection is on a CRL."""
        der = peer.getpeercert(binary_form=True) if self._revoked else None
        if der is None:
            return False
        try:
            certificate = x509.load_der_x509_certificate(der)
            issued = certificate.issuer, certificate.serial_number
        except (ValueError, x509.InvalidVersion):
            return True  # only OpenSSL can parse it, and decides when the client reconnects
        return issued in self._revoked


def user_of(peer: ssl.SSLObject, field: str) -> str:
    """Return the user name in a verified client certificate, "" = the certificate has none.

    peer: the client's TLS connection.
    field: the option ``user_from``. The first name of that kind counts.
    Raises ValueError for a subject that cannot be parsed.
    """
    if field == "subject":
        return _subject(peer.getpeercert(binary_form=True) or b"")
    certificate: dict[str, Any] = peer.getpeercert() or {}
    if field == "cn":
        wanted, names = "commonName", [n for part in certificate.get("subject", ()) for n in part]
    else:
        wanted, names = _SAN_KINDS[field], certificate.get("subjectAltName", ())
    return next((name for kind, name in names if kind == wanted), "")


def _subject(der: bytes) -> str:
    """Format a subject as `openssl x509 -nameopt RFC2253` does."""
    text = x509.load_der_x509_certificate(der).subject.rfc4514_string(_OPENSSL_NAMES)
    return "".join(chr(byte) if byte < 0x80 else f"\\{byte:02X}" for byte in text.encode())


def handshake_problem(error: OSError) -> str:
    """Return a short reason why a TLS handshake failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"client certificate refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError) and error.reason:
        if error.reason in {"WRONG_VERSION_NUMBER", "HTTP_REQUEST"}:
            return "the client does not use TLS"
        return error.reason.lower().replace("_", " ")
    if isinstance(error, ConnectionAbortedError):
        return "no TLS handshake within connect_timeout"
    return "the client closed the connection during the TLS handshake"
