"""The refusal of a certificate that OpenSSL considers weak names the cause."""

import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from broker_ext.access.client_tls import client_context
from broker_ext.admin.listener import server_tls
from broker_ext.config.settings import AdminSettings
from storage.api.errors import StoreUnusable
from storage.log.login import Login
from tests.broker_ext.access.deployment import read, write
from tests.broker_ext.access.tls import by_openssl, listening

pytestmark = pytest.mark.thorough

SHORT = "-newkey rsa:1024"
TOO_WEAK = "weak.crt, weak.key: a certificate's key or signature is too weak"


@pytest.fixture(autouse=True, params=["key", "key of the CA", "digest"])
def _weak(_in_its_folder, request):
    by_openssl("ca")
    by_openssl("server", "ca")
    if request.param == "key":
        by_openssl("weak", "ca", key=SHORT)
    elif request.param == "digest":
        by_openssl("weak", "ca", digest="sha1")
        with suppress(ssl.SSLError):
            ssl.create_default_context().load_cert_chain("weak.crt", "weak.key")
            pytest.skip(f"{ssl.OPENSSL_VERSION} does not check the digest of its own certificate")
    else:
        by_openssl("old-ca", key=SHORT)
        by_openssl("weak", "old-ca")
        write("weak.crt", read("weak.crt") + read("old-ca.crt"))


async def test_for_a_listener():
    async with listening() as broker:
        for suffix in ("crt", "key"):
            write(f"server.{suffix}", read(f"weak.{suffix}"))
        reason = (await broker.reload("reload_failed")).about["reason"]
    assert "server.key: a certificate's key or signature is too weak" in reason


def test_for_the_dashboard():
    with pytest.raises(ValueError, match=TOO_WEAK):
        server_tls(AdminSettings(cert_file="weak.crt", key_file="weak.key"))


def test_for_a_bridge_or_a_webhook():
    with pytest.raises(ValueError, match=TOO_WEAK):
        client_context(cert_file="weak.crt", key_file="weak.key")


def test_for_nats():
    login = Login(cert_file=Path("weak.crt"), key_file=Path("weak.key"), make_tls=client_context)
    with pytest.raises(StoreUnusable, match=r"KEY_TOO_SMALL|MD_TOO_WEAK"):
        login.options("tls://127.0.0.1:4222")
