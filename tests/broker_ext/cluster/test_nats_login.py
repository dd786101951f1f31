"""A node logs in to NATS and checks the server's settings. The tests use real NATS servers."""

import asyncio
import json
from base64 import b32encode, urlsafe_b64encode
from binascii import crc_hqx
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nats.aio.client import Client
from nats.js.errors import APIError
from nats.js.manager import JetStreamManager

from broker_ext.access.client_tls import client_context
from storage.api.errors import StoreUnusable
from storage.log import jetstream, servers
from storage.log.jetstream import connect
from tests.broker_ext.cluster.nats_server import logs, server
from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

SEED, OPERATOR, ACCOUNT, USER = (kind << 3 for kind in (18, 14, 0, 20))
"""First byte of an nkey."""
ACCOUNTS: Final = """
accounts {
  SYS: { exports: [{ service: "$SYS.REQ.SERVER.PING.VARZ", response_type: Stream }] }
  BROKER: {
    jetstream: enabled
    users: [{ user: broker, password: secret }]
    imports: [{ service: { account: SYS, subject: "$SYS.REQ.SERVER.PING.VARZ" } }]
  }
}
system_account: SYS
"""


def nkey(data: bytes) -> str:
    """A key as text, with its checksum."""
    return b32encode(data + crc_hqx(data, 0).to_bytes(2, "little")).decode().rstrip("=")


class Nkey:
    """A key of an operator, an account or a user."""

    def __init__(self, kind: int) -> None:
        self._key = Ed25519PrivateKey.generate()
        self.public = nkey(bytes((kind,)) + self._key.public_key().public_bytes_raw())
        head = bytes((SEED | kind >> 5, (kind & 31) << 3))
        self.seed = nkey(head + self._key.private_bytes_raw())

    def states(self, kind: str, about: str, **limits: Any) -> str:
        """Return a NATS JWT for the public key ``about``, signed with this key."""
        claims = {"iss": self.public, "sub": about, "name": kind, "iat": 0}
        claims["nats"] = {"type": kind, "version": 2, **limits}
        parts = ({"typ": "JWT", "alg": "ed25519-nkey"}, claims)
        text = b".".join(urlsafe_b64encode(json.dumps(p).encode()).rstrip(b"=") for p in parts)
        signature = urlsafe_b64encode(self._key.sign(text)).rstrip(b"=")
        return (text + b"." + signature).decode()


@pytest.mark.timeout(20)
async def test_a_node_logs_in_with_credentials_over_tls(tmp_path: Path) -> None:
    operator, user = Nkey(OPERATOR), Nkey(USER)
    account, system = Nkey(ACCOUNT), Nkey(ACCOUNT)
    free = dict.fromkeys(("subs", "data", "payload"), -1)
    stored = dict.fromkeys(("conn", "mem_storage", "disk_storage", "streams", "consumer"), -1)
    certificate = make_certificate(tmp_path)
    config = f"""
        operator: {operator.states("operator", operator.public)}
        system_account: {system.public}
        resolver: MEMORY
        resolver_preload: {{
          {system.public}: {operator.states("account", system.public, limits=free)}
          {account.public}: {operator.states("account", account.public, limits={**free, **stored})}
        }}
        tls {{ cert_file: "{certificate.certfile}", key_file: "{certificate.keyfile}" }}"""

    def credentials(name: str, seed: str) -> Path:
        statement = account.states("user", user.public, **free)
        file = tmp_path / name
        file.write_text(
            f"-----BEGIN NATS USER JWT-----\n{statement}\n------END NATS USER JWT------\n\n"
            f"-----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        )
        return file

    async with server(tmp_path, config) as port:
        log_in = partial(connect, [f"tls://localhost:{port}"], make_tls=client_context)
        ca_file = Path(certificate.certfile)
        good, bad = credentials("good", user.seed), credentials("bad", Nkey(USER).seed)
        await logs(await log_in(credentials=good, ca_file=ca_file))
        with pytest.raises(StoreUnusable, match="refuses this node"):
            await log_in(credentials=bad, ca_file=ca_file)
        with pytest.raises(StoreUnusable, match="certificate verify failed"):
            await log_in(credentials=good)
        for file in (ca_file, tmp_path / "missing"):
            with pytest.raises(StoreUnusable, match=f"{file.name}.* cannot be read") as refusal:
                await log_in(credentials=file, ca_file=ca_file)
            assert "BEGIN" not in str(refusal.value)


async def test_a_node_waits_for_servers_that_still_form_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_stream = JetStreamManager.add_stream

    async def refuse(*_: object, **__: object) -> None:
        monkeypatch.setattr(JetStreamManager, "add_stream", add_stream)
        raise APIError(
            code=400, err_code=10005, description="no suitable peers for placement, peer offline"
        )

    monkeypatch.setattr(JetStreamManager, "add_stream", refuse)
    async with server(tmp_path, "") as port:
        await logs(await connect([f"nats://127.0.0.1:{port}"]))


async def test_a_node_logs_that_it_waits_for_nats_without_the_password(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jetstream, "CONNECT_S", 0.2)
    connecting = asyncio.ensure_future(connect([f"nats://user:word@127.0.0.1:{free_port()}"]))
    await until(lambda: "waiting for NATS at 127.0.0.1" in caplog.text, timeout_s=120)
    connecting.cancel()
    await asyncio.gather(connecting, return_exceptions=True)
    assert "word" not in caplog.text


@pytest.fixture
def _late_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay the request for the server's settings, and remove that request's timeout."""
    publish = Client.publish

    async def delayed(client: Client, subject: str, *rest: Any, **named: Any) -> None:
        sending = publish(client, subject, *rest, **named)
        if subject == servers.QUESTION:
            asyncio.get_running_loop().call_later(0.2, asyncio.ensure_future, sending)
        else:
            await sending

    monkeypatch.setattr(Client, "publish", delayed)
    monkeypatch.setattr(servers, "LOOKS_MAX", 10**9)


@pytest.mark.usefixtures("_late_answers")
@pytest.mark.parametrize(
    ("old", "new"),
    [("imports:", "# imports:"), ("secret", 'secret, permissions: {publish: {deny: "$SYS.>"}}')],
    ids=["no responders", "denied"],
)
async def test_a_node_without_access_to_the_server_settings_skips_their_check(
    tmp_path: Path, old: str, new: str
) -> None:
    async with server(tmp_path, ACCOUNTS.replace(old, new), sync='"2m"') as port:
        await logs(await connect([f"nats://broker:secret@127.0.0.1:{port}"]))


async def test_a_server_that_does_not_report_its_settings_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "LOOKS_MAX", 0)
    async with server(tmp_path, ACCOUNTS) as port:
        await logs(await connect([f"nats://broker:secret@127.0.0.1:{port}"]))
    assert "NATS server nats-0 has not told" in caplog.text


@pytest.mark.usefixtures("_late_answers")
async def test_a_server_without_sync_always_is_refused_by_name(tmp_path: Path) -> None:
    async with server(tmp_path, ACCOUNTS, sync='"2m"') as port:
        where = [f"nats://broker:secret@127.0.0.1:{port}"]
        with pytest.raises(StoreUnusable, match=r"nats-0.*`sync_interval: always`"):
            await connect(where)
        # The password in one URL applies to all servers.
        where = [f"nats://broker:secret@127.0.0.1:{free_port()}", f"nats://127.0.0.1:{port}"]
        await logs(await connect(where, must_sync=False))
        with pytest.raises(StoreUnusable, match="refuses this node") as refusal:
            await connect([f"nats://broker:wrong-word@127.0.0.1:{port}"])
        assert "wrong-word" not in str(refusal.value)


async def test_a_stream_with_a_single_replica_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with server(tmp_path, ACCOUNTS) as port:
        await logs(await connect([f"nats://broker:secret@127.0.0.1:{port}"]))
    told = " ".join(record.message for record in caplog.records)
    assert "num_replicas 1" in told
