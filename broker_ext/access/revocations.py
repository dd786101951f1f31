"""Decides whether a CRL revokes a client certificate.

A CA is its name and its key. Its certificate may be renewed, and its successor may have the same
name and repeat its serial numbers. Signatures are verified only if a name and a serial match.
"""

import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from broker_ext.access.subjects import with_utf8_names

_ONLY_OPENSSL: Final = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)
"""The errors for a certificate or CRL that OpenSSL accepts, and `cryptography` does not."""


class Crl:
    """One certificate revocation list, from DER. Raises ValueError."""

    def __init__(self, der: bytes) -> None:
        self._der = der
        self.parsed = _with_readable_issuer(x509.load_der_x509_crl, der)
        self.issuer = self.parsed.issuer
        self._serials = {entry.serial_number for entry in self.parsed}

    def signers(self, cas: Iterable[bytes]) -> list[bytes] | None:
        """Return the CAs whose key has signed the list, or None if only OpenSSL can tell."""
        try:
            crl = x509.load_der_x509_crl(self._der)
            if getattr(crl.signature_hash_algorithm, "name", "") in {"sha1", "md5"}:
                return None
            keys: dict[bytes, Any] = {
                ca: x509.load_der_x509_certificate(ca).public_key() for ca in cas
            }
            return [ca for ca, key in keys.items() if crl.is_signature_valid(key)]
        except _ONLY_OPENSSL:
            return None

    def lists(self, issuer: x509.Name | None, serial: int | None) -> bool:
        """Whether the list has an entry. None stands for a value that cannot be read."""
        has_serial = bool(self._serials) if serial is None else serial in self._serials
        return has_serial and (issuer is None or issuer == self.issuer)


def is_revoked(peer: ssl.SSLObject, crls: Iterable[tuple[Crl, bool]], cas: Iterable[bytes]) -> bool:
    """Whether the certificate of an established connection is on a CRL of its CA.

    crls: each CRL, and whether its listener shares a CA with the client's listener. That decides
        if the signatures cannot: the client may have sent its intermediate CA, or use SHA-1.
    cas: the CAs of all listeners, in DER.
    """
    der = peer.getpeercert(binary_form=True)
    if der is None:
        return False
    entry = _issuer_and_serial(peer, der)
    listing = [(crl, shares_ca) for crl, shares_ca in crls if crl.lists(*entry)]
    issuers = list(_issuers(der, cas)) if listing else []
    for crl, shares_ca in listing:
        signers = crl.signers(issuers) if issuers else None
        if shares_ca if signers is None else signers:
            return True
    return False


def _issuer_and_serial(peer: ssl.SSLObject, der: bytes) -> tuple[x509.Name | None, int | None]:
    """Try two parsers, because each rejects some certificates that OpenSSL accepts."""
    with suppress(ValueError, x509.InvalidVersion):
        certificate = _with_readable_issuer(x509.load_der_x509_certificate, der)
        return certificate.issuer, certificate.serial_number
    with suppress(ValueError, KeyError, ssl.SSLError):
        return None, int(str((peer.getpeercert() or {})["serialNumber"]), 16)
    return None, None


def _issuers(der: bytes, cas: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the CAs that have provably signed a certificate."""
    load = x509.load_der_x509_certificate
    for ca in cas:
        try:
            load(der).verify_directly_issued_by(load(ca))
        except (InvalidSignature, *_ONLY_OPENSSL):
            continue
        yield ca


def _with_readable_issuer[Issued: (x509.Certificate, x509.CertificateRevocationList)](
    load: Callable[[bytes], Issued], der: bytes
) -> Issued:
    """Parse a certificate or CRL, and convert its names only if necessary. Raises ValueError."""
    try:
        issued = load(der)
        _ = issued.issuer  # a name is parsed on its first use
    except ValueError:
        issued = load(with_utf8_names(der))
        _ = issued.issuer
    return issued
