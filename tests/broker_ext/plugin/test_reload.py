"""A reload (SIGHUP) rereads certificates, passwords, keys and secrets, and survives bad files."""

import shutil
import signal
import ssl
from pathlib import Path
from typing import Any

import pytest

from broker_ext.wire import Connect, Pingreq, Pingresp, encode
from storage.encryption.keys import add_key
from tests.support.amqtt_broker import FILE_AUTH_PLUGIN, Running, running
from tests.support.certificates import Certificate, make_certificate
from tests.support.mqtt import CONNACK
from tests.support.processes import serving
from tests.support.waiting import REPLY_TIMEOUT_S, until


class Reloaded:
    """A callable that reloads the broker and waits for a log message."""

    def __init__(self, broker: Running, caplog: pytest.LogCaptureFixture) -> None:
        self._broker = broker
        self._caplog = caplog
        caplog.set_level("INFO", "amqtt_durable")

    async def __call__(self, told: str) -> None:
        """Reload, and wait until the log contains this text."""
        self._caplog.clear()
        self._broker.plugin.reload()
        await until(lambda: told in self._caplog.text, timeout_s=REPLY_TIMEOUT_S)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_clients_that_connect_see_the_new_certificate(
    tmp_path: Path,
    certificate: Certificate,
    caplog: pytest.LogCaptureFixture,
    version: ssl.TLSVersion,
) -> None:
    cert, key = (shutil.copy(file, tmp_path) for file in certificate[:2])
    tcp = {"type": "tcp", "bind": "127.0.0.1:0", "ssl": True, "certfile": cert, "keyfile": key}
    async with running(tmp_path / "data", listeners={"default": tcp}) as broker:
        reload = Reloaded(broker, caplog)
        client = await broker.dial(tls=certificate.client)
        assert (await client.connect(b"before")).reason == 0
        folder = tmp_path / "new"
        folder.mkdir()
        new = make_certificate(folder)
        new.client.minimum_version = new.client.maximum_version = version
        shutil.copy(new.certfile, cert)
        await reload(
            "listener 'default' keeps its previous TLS files: "
        )  # the key does not match yet
        await broker.dial(tls=certificate.client)
        shutil.copy(new.keyfile, key)
        await reload("listener 'default' has reloaded its certificate")
        await broker.dial(tls=new.client)
        with pytest.raises(ssl.SSLCertVerificationError):
            await broker.dial(tls=certificate.client)
        await client.quiet()


async def test_a_password_file_is_read_again(
    tmp_path: Path, password_file: Path, caplog: pytest.LogCaptureFixture
) -> None:
    users = tmp_path / "passwd"
    shutil.copy(password_file, users)
    plugins: dict[str, Any] = {FILE_AUTH_PLUGIN: {"password_file": str(users)}}
    async with running(tmp_path / "data", plugins=plugins) as broker:
        reload = Reloaded(broker, caplog)
        await reload(f"{users} was reloaded: it has 2 users")
        users.unlink()
        await reload("the previous users stay in force")
        await broker.connect(b"device", user=b"alice", password=b"alicealice")


async def test_new_messages_are_encrypted_with_the_new_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keys = tmp_path / "keys"
    add_key(keys, "first")
    async with running(tmp_path / "data", options={"seal_key_file": str(keys)}) as broker:
        reload = Reloaded(broker, caplog)
        before = keys.read_text()
        add_key(keys, "second")
        both = keys.read_text()
        await reload("new messages are encrypted with key 'second'")
        keys.write_text(before)
        await reload("messages are still encrypted with the previous key: ")
        keys.write_text(both)
    async with running(tmp_path / "data", options={"seal_key_file": str(keys)}):
        pass


async def test_the_secrets_of_a_sink_are_read_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    secret = tmp_path / "secret"
    secret.write_text("sixteen bytes at least")
    hook = {"type": "webhook", "filters": ["a"], "url": "http://127.0.0.1:1"}
    sinks = {"hook": {**hook, "secret_file": str(secret)}}
    async with running(tmp_path / "data", options={"sinks": sinks}) as broker:
        reload = Reloaded(broker, caplog)
        await reload("sink 'hook' has reloaded its files")
        secret.write_text("short")
        await reload("sink 'hook' keeps its previous credentials and certificates: ")


def test_sighup_makes_serve_reload_and_keeps_clients_connected(
    tmp_path: Path, password_file: Path
) -> None:
    config = tmp_path / "broker.yaml"
    config.write_text(f"plugins: {{{FILE_AUTH_PLUGIN}: {{password_file: {password_file}}}}}")
    at = ("--data", str(tmp_path / "data"), "--bind", "127.0.0.1:0", "--config", str(config))
    login = Connect(4, b"device", username=b"alice", password=b"alicealice")
    with serving(*at) as broker, broker.connect() as client:
        client.sendall(encode(login))
        assert client.recv(4) == CONNACK
        broker.process.send_signal(signal.SIGHUP)
        while "was reloaded: it has 2 users" not in broker.err.readline():
            pass
        client.sendall(encode(Pingreq()))
        assert client.recv(2) == encode(Pingresp())
