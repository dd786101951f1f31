"""A CA is its name and its key, and a certificate's end also applies to a resumed TLS session."""

import asyncio
import datetime as dt
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from broker_ext.access.subjects import end_of
from tests.broker_ext.access.deployment import (
    DAY,
    MTLS,
    TCP,
    TLS,
    Authority,
    client_context,
    deployed,
    read,
    write,
)
from tests.broker_ext.access.refused import CRL
from tests.broker_ext.access.tls import by_openssl, listening, openssl, refusal
from tests.broker_ext.access.tls_sessions import connect_over_tls

OTHER_HAS_THE_CRL = {"listeners": {"default": MTLS, "other": MTLS | CRL}}


def certificate(name):
    return x509.load_pem_x509_certificate(Path(f"{name}.crt").read_bytes())


@pytest.mark.parametrize("can_verify", [True, False])
async def test_a_revocation_applies_where_the_cas_certificate_is_renewed(
    ca, can_verify, monkeypatch
):
    if not can_verify:  # as with SHA-1
        monkeypatch.setattr("broker_ext.access.revocations._issuers", lambda *_: ())
    lost, good = ca.issue("lost"), ca.issue("good")
    openssl("x509 -in ca.crt -signkey ca.key -days 900 -out renewed.crt")
    listeners = {"default": TLS | {"cafile": "renewed.crt"}, "other": TCP | {"cafile": "ca.crt"}}
    async with deployed(listeners, OTHER_HAS_THE_CRL) as broker:
        gone = await broker.login(b"1", tls=lost)
        ca.revoke("lost")
        await broker.reload()
        await gone.closed()
        assert "certificate revoked" in await refusal(broker, lost)
        assert await broker.admits(b"2", tls=good)


@pytest.mark.parametrize("key", ["-newkey ec -pkeyopt ec_paramgen_curve:P-256", "-newkey rsa:2048"])
async def test_an_older_ca_of_the_same_name_revokes_only_its_own_serial(key):
    old = Authority("ca")
    old.issue("server")
    lost = old.issue("lost")
    old.revoke("lost")
    openssl(f"req -x509 {key} -nodes -subj /CN=ca -keyout new.key -out new.crt")
    by_openssl("device", "new")
    serial = certificate("lost").serial_number
    openssl(
        f"x509 -req -in device.csr -CA new.crt -CAkey new.key -set_serial {serial} -out device.crt"
    )
    Authority("partners")
    for name in ("ca", "new"):  # OpenSSL cannot choose between two CAs without key identifiers
        write(f"{name}.pem", read(f"{name}.crt") + read("partners.crt"))
    listeners = {
        "default": TLS | {"cafile": "ca.pem"},
        "other": TCP,
        "new": TCP | {"cafile": "new.pem"},
    }
    access = {"listeners": OTHER_HAS_THE_CRL["listeners"] | {"new": MTLS}}
    async with deployed(listeners, access) as broker:
        assert await broker.admits(None, "new", tls=client_context("device"))
        assert "certificate revoked" in await refusal(broker, lost)


async def test_the_crl_of_each_ca_of_one_name_is_watched(caplog):
    Authority("ca").revoke(valid_for=dt.timedelta(minutes=1), now=dt.datetime.now(dt.UTC))
    old_ca, old_crl = read("ca.crt"), read("ca.crl")
    ca = Authority("ca")
    ca.issue("server")
    ca.revoke(valid_for=100 * DAY, now=dt.datetime.now(dt.UTC) + DAY)
    write("ca.crt", read("ca.crt") + old_ca)
    write("ca.crl", read("ca.crl") + old_crl)
    async with listening(**MTLS, **CRL):
        assert "the CRL of listener 'default' expires at" in caplog.text


@pytest.mark.parametrize("years", [1, 60])
def test_both_forms_of_a_date_are_read(ca, years):
    ca.issue("device", valid_for=years * 365 * DAY)
    issued = certificate("device")
    assert end_of(issued.public_bytes(Encoding.DER)) == issued.not_valid_after_utc


@pytest.mark.parametrize("version", ["TLSv1_2", "TLSv1_3"])
async def test_an_expired_certificate_cannot_resume_its_tls_session(ca, version, monkeypatch):
    tls = ca.issue("device")
    tls.maximum_version = type(tls.maximum_version)[version]

    connect = partial(connect_over_tls, tls)

    async with listening(**MTLS) as broker:
        session, _ = await asyncio.to_thread(connect, broker.port())
        session, is_resumed = await asyncio.to_thread(connect, broker.port(), session)
        assert is_resumed
        later_ms = certificate("device").not_valid_after_utc.timestamp() * 1000 + 1
        monkeypatch.setattr(type(broker.core.clock), "wall_ms", lambda _: int(later_ms))
        assert await asyncio.to_thread(connect, broker.port(), session) is None
        assert "has expired" in (await broker.event("handshake_failed")).about["reason"]
