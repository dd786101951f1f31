"""X.509 certificates with P-256 keys, for `cluster-init` and for the links between nodes."""

from collections.abc import Sequence
from datetime import timedelta
from ipaddress import ip_address
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from storage.system.clock import SystemClock
from storage.system.timeline import utc

VALID: Final = timedelta(days=3650)
CLOCK_SKEW: Final = timedelta(days=1)


class CertifiedKey(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def digest(self) -> bytes:
        """SHA-256 of the certificate."""
        return self.certificate.fingerprint(hashes.SHA256())

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    def key_pem(self, password: bytes = b"") -> bytes:
        encryption: serialization.KeySerializationEncryption = serialization.NoEncryption()
        if password:
            encryption = serialization.BestAvailableEncryption(password)
        return self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
        )


def issue(name: str, ca: CertifiedKey | None = None, hosts: Sequence[str] = ()) -> CertifiedKey:
    """Create a private key and its certificate.

    name: the Common Name.
    ca: the signer. With None, the result is a self-signed CA certificate.
    hosts: the names and addresses of a server. Without hosts, the certificate is only for a client.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    signer = key if ca is None else ca.key
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = utc(SystemClock().now_ms())
    builder = x509.CertificateBuilder(
        issuer_name=subject if ca is None else ca.certificate.subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - CLOCK_SKEW,
        not_valid_after=now + VALID,
    )
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca is None,
        crl_sign=ca is None,
        encipher_only=False,
        decipher_only=False,
    )
    for critical in (usage, x509.BasicConstraints(ca=ca is None, path_length=None)):
        builder = builder.add_extension(critical, critical=True)
    extensions: list[x509.ExtensionType] = [
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
    ]
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if hosts:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        extensions.append(x509.SubjectAlternativeName(map(_general_name, hosts)))
    if ca is not None:
        extensions.append(x509.ExtendedKeyUsage(purposes))
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return CertifiedKey(builder.sign(signer, hashes.SHA256()), key)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
