"""Subject names, compared with those of the `openssl` command."""

import datetime as dt
import random

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.name import _ASN1Type

from broker_ext.access.subjects import subject_of
from tests.broker_ext.access.deployment import DAY, output_of, write

OIDS = [
    *(f"2.5.4.{n}" for n in (3, 4, 5, 7, 8, 9, 10, 11, 12, 13, 15, 17, 41, 42, 43, 44, 46, 65, 97)),
    "0.9.2342.19200300.100.1.1",
    "0.9.2342.19200300.100.1.25",
    "1.2.840.113549.1.9.1",
    "1.2.840.113549.1.9.2",
    "1.3.6.1.4.1.311.60.2.1.2",
    "1.3.6.1.4.1.37244.2.1",
    "2.999.1",
]
TYPES = [_ASN1Type.UTF8String, _ASN1Type.BMPString, _ASN1Type.UniversalString, _ASN1Type.T61String]


def certificate(rdns):
    name = x509.Name([x509.RelativeDistinguishedName(rdn) for rdn in rdns])
    key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + DAY)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def attribute(oid, value, kind=_ASN1Type.UTF8String):
    return x509.NameAttribute(x509.ObjectIdentifier(oid), value, kind)


def by_openssl(der):
    words = f"x509 -inform DER -in {write('der', der)} -noout -subject -nameopt RFC2253"
    return output_of("openssl", *words.split()).removeprefix("subject=").removesuffix("\n")


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(5))
def test_random_subjects_equal_those_of_openssl(seed):
    chance = random.Random(seed)  # noqa: S311

    def text():
        return "".join(chance.choices('ab #=,+"\\<>;/\t\n\x7fë日', k=chance.randint(1, 4)))

    rdns = [
        [attribute(oid, text(), chance.choice(TYPES)) for oid in chance.sample(OIDS, size)]
        for size in chance.choices([1, 1, 2, 3], k=60)
    ]
    der = certificate(rdns)
    assert subject_of(der) == by_openssl(der)


def test_a_subject_that_breaks_the_rules_of_its_types_is_read():
    der = certificate([[attribute("2.5.4.3", "dev-1", _ASN1Type.PrintableString)]])
    der = der.replace(b"dev-1", b"dev_1")
    assert subject_of(der) == by_openssl(der) == "CN=dev_1"


def test_a_certificate_that_is_cut_off_is_an_error():
    der = certificate([[attribute("2.5.4.3", "device")]])
    for size in range(len(der)):
        with pytest.raises(ValueError, match="cannot be read"):
            subject_of(der[:size])
