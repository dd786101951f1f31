"""A CA whose name has an umlaut in a T61String, which only OpenSSL can read without conversion."""

import ssl
from pathlib import Path

import pytest
from cryptography import x509

from broker_ext.access.certificate_profile import CertificateProfile
from broker_ext.access.expiry import of_certificate
from broker_ext.access.subjects import with_utf8_names
from tests.broker_ext.access.deployment import MTLS, read, write
from tests.broker_ext.access.tls import EC, lenient, listening, openssl, refusal

pytestmark = pytest.mark.thorough

T61, UTF8 = "nombstr", "utf8only"
"""OpenSSL's string masks. With the first, a name without an umlaut is a PrintableString."""


def request(name, subject, mask):
    """Return the start of an openssl command that makes a certificate, with a new key."""
    write(
        "req.cnf",
        f"[req]\ndistinguished_name=dn\nstring_mask={mask}\nutf8=yes\nprompt=no\n[dn]\n{subject}\n",
    )
    return f"req -config req.cnf -x509 -nodes -days 90 -out {name}.crt"


def make_ca(name, subject, mask):
    """Write NAME.crt. All CAs share a key, so that only the encoding of their names can differ."""
    key = "-key ca.key" if Path("ca.key").exists() else f"{EC} -keyout ca.key"
    openssl(f"{request(name, subject, mask)} {key} -addext basicConstraints=critical,CA:TRUE")


def issue(name, *extensions, subject=None):
    """Write a certificate that repeats the CA's name in an extension, as easy-rsa does."""
    extensions += ("authorityKeyIdentifier=issuer:always",)
    added = " ".join(f"-addext {one}" for one in extensions)
    words = request(name, subject or f"CN={name}", T61)
    openssl(f"{words} {EC} -keyout {name}.key -CA ca.crt -CAkey ca.key {added}")


def revoke(*names, issuer="ca", period="-crldays 60"):
    write("index", "")
    write("ca.cnf", "[ca]\ndefault_ca=ours\n[ours]\ndatabase=index\ndefault_md=sha256\n")
    command = f"ca -config ca.cnf -cert {issuer}.crt -keyfile ca.key"
    for name in names:
        openssl(f"{command} -revoke {name}.crt")
    openssl(f"{command} -gencrl {period} -out ca.crl")


@pytest.mark.parametrize(
    ("subject", "in_certificates", "in_crl"),
    [
        pytest.param("O=Werk Süd\nCN=CA", T61, T61, marks=pytest.mark.main_path),
        ("O=Werk Süd\nCN=CA", T61, UTF8),
        ("O=Werk Süd\nCN=CA", UTF8, T61),
        ("O=Süd\n+OU=Werk\nCN=CA", T61, UTF8),  # the encoding changes the order within the RDN
        ("O=Werk\nCN=CA", T61, UTF8),
    ],
)
async def test_a_reload_disconnects_and_refuses_only_the_revoked(subject, in_certificates, in_crl):
    make_ca("ca", subject, in_certificates)
    make_ca("twin", subject, in_crl)
    for name in ("server", "lost", "good"):
        issue(name)
    revoke(issuer="twin")
    lost, good = lenient("lost"), lenient("good")
    async with listening(**MTLS, crl_file="ca.crl") as broker:
        gone, stays = await broker.login(b"1", tls=lost), await broker.login(b"2", tls=good)
        revoke("lost", issuer="twin")
        await broker.reload()
        await gone.closed()
        await stays.quiet()
        assert "certificate revoked" in await refusal(broker, lost)
        assert await broker.admits(b"3", tls=good)


async def test_the_expiry_of_the_crl_is_reported(caplog):
    make_ca("ca", "CN=Süd", T61)
    issue("server")
    revoke(period="-crl_lastupdate 20200101000000Z -crldays 1")
    async with listening(**MTLS, crl_file="ca.crl"):
        assert "the CRL of listener 'default' expires" in caplog.text


def test_the_profile_of_a_server_certificate_is_complete():
    make_ca("ca", "CN=Süd", T61)
    issue("named", "subjectAltName=DNS:mqtt.example.com")
    issue("plain", subject="O=Süd\nCN=broker")
    write("chain.pem", read("named.crt") + read("ca.crt"))
    (named,) = of_certificate(Path("chain.pem"), None)
    (plain,) = of_certificate(Path("plain.crt"), None)
    assert named.profile == CertificateProfile({"mqtt.example.com"}, set(), "EC", ("CN=Süd",))
    assert plain.profile == CertificateProfile(set(), {"broker"}, "EC", ("CN=Süd",))


def test_utf8_in_a_t61string_and_bytes_that_are_not_der_keep_their_meaning():
    make_ca("ca", "CN=Süd", UTF8)
    der = ssl.PEM_cert_to_DER_cert(read("ca.crt"))
    mislabelled = der.replace(b"\x0c\x04" + "Süd".encode(), b"\x14\x04" + "Süd".encode())
    assert mislabelled != der
    issuer = x509.load_der_x509_certificate(with_utf8_names(mislabelled)).issuer
    assert issuer.rfc4514_string() == "CN=Süd"
    assert all(with_utf8_names(der[:size]) == der[:size] for size in range(len(der)))
