"""Helpers for access tests: password files, a private CA, other servers, and the broker."""

import asyncio
import datetime as dt
import hashlib
import os
import re
import shutil
import ssl
import subprocess
from base64 import b64encode
from contextlib import asynccontextmanager
from importlib.resources import files
from pathlib import Path
from types import SimpleNamespace

import pytest
from amqtt.broker import Broker
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from pwdlib.hashers.argon2 import Argon2Hasher

from broker_ext.wire import Puback
from tests.support.amqtt_broker import DURABLE, Running
from tests.support.mqtt import REFUSES, Client, open_connection
from tests.support.waiting import REPLY_TIMEOUT_S

TCP = {"bind": "127.0.0.1:0"}
TLS = TCP | {"ssl": True, "certfile": "server.crt", "keyfile": "server.key", "cafile": "ca.crt"}
MTLS = {"require_certificate": True, "user_from": "cn"}
DAY = dt.timedelta(days=1)
ARGON2 = Argon2Hasher(time_cost=1, memory_cost=8, parallelism=1).hash("pw")
FILES = {"password_file": "passwd", "acl_file": "acl"}
ANY_ID = {"client_ids": {"*": ["*"]}}
FILE_AUTH = {"amqtt.plugins.authentication.FileAuthPlugin": {"password_file": "passwd"}}


def write(name, text):
    path = Path(name)
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def read(name):
    return Path(name).read_text()


def users(*names, password=b"pw"):
    """The lines of a password file."""
    salt = b"twelve bytes"
    digest = hashlib.pbkdf2_hmac("sha512", password, salt, 101)
    stored = f"$7$101${b64encode(salt).decode()}${b64encode(digest).decode()}"
    return "".join(f"{name}:{stored}\n" for name in names)


def printed(page, name):
    """The block of a manual page whose first line is the comment `# NAME`."""
    text = (files("broker_ext") / "docs" / f"{page}.md").read_text()
    return re.search(rf"```\w*\n(# {re.escape(name)}\n.*?)```", text, re.DOTALL)[1]


class Authority:
    """A CA that writes NAME.crt and NAME.key for itself and for each certificate it issues."""

    def __init__(self, name):
        self._name = name
        self._subject = x509.Name.from_rfc4514_string(f"CN={name}")
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._serials = {}
        self._sign(name, self._subject, self._key, x509.BasicConstraints(True, None), DAY)

    def issue(self, name, *, subject=None, alternatives=(), valid_for=DAY):
        """Returns the TLS context of a client with this certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name.from_rfc4514_string(subject or f"CN={name}")
        names = x509.SubjectAlternativeName([*alternatives, x509.DNSName("localhost")])
        self._sign(name, subject, key, names, valid_for)
        return client_context(name)

    def _sign(self, name, subject, key, extension, valid_for):
        now = dt.datetime.now(dt.UTC)
        serial = self._serials[name] = x509.random_serial_number()
        builder = x509.CertificateBuilder(
            self._subject, subject, key.public_key(), serial, now - 2 * DAY, now + valid_for
        ).add_extension(extension, critical=False)
        write(f"{name}.crt", builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM))
        form = serialization.PrivateFormat.PKCS8
        write(f"{name}.key", key.private_bytes(Encoding.PEM, form, serialization.NoEncryption()))

    def revoke(self, *names, valid_for=DAY, now=None):
        now = now or dt.datetime.now(dt.UTC)
        builder = x509.CertificateRevocationListBuilder(
            self._subject, now - 2 * DAY, now + valid_for
        )
        for name in names:
            entry = x509.RevokedCertificateBuilder(self._serials[name], now - DAY).build()
            builder = builder.add_revoked_certificate(entry)
        crl = builder.sign(self._key, hashes.SHA256())
        write(f"{self._name}.crl", crl.public_bytes(Encoding.PEM))


def client_context(name=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations("ca.crt")
    if name:
        context.load_cert_chain(f"{name}.crt", f"{name}.key")
    return context


async def dial(port, tls=None, source="127.0.0.1"):
    streams = await open_connection(
        port, ssl=tls, server_hostname=tls and "localhost", local_addr=(source, 0)
    )
    return Client(SimpleNamespace(hooks_by_name={}), *streams)


class Deployment(Running):
    async def login(self, user, listener="default", *, tls=None, header=b"", **options):
        """Connect and return the client, even if refused. The client id defaults to the user."""
        client = await self.dial(listener, tls=tls)
        client.send_bytes(header)
        options = {"client_id": user or b"nobody", "password": user and b"pw"} | options
        client.connack = await client.connect(user=user, **options)
        return client

    async def admits(self, *arguments, **options):
        return (await self.login(*arguments, **options)).connack.reason == 0

    async def event(self, kind, count=1):
        """Wait for ``count`` events of this kind, and return the last event."""
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while len(found := self.core.events.after(kind=kind)) < count:
                await self.core.events.next()
        return found[-1]

    async def reload(self, outcome="reloaded"):
        before = len(self.core.events.after(kind=outcome))
        self.plugin.reload()
        return await self.event(outcome, before + 1)


def deployed(listeners=None, access=None, plugins=None, **options):
    ours = {"data": "data", "access": access or {}, **REFUSES, **options}
    plugins = {**(plugins or {}), DURABLE: ours}
    return started({"listeners": listeners or {"default": TCP}, "plugins": plugins})


@asynccontextmanager
async def started(config):
    deployment = Deployment(Broker(config))
    await deployment.broker.start()
    try:
        yield deployment
    finally:
        for client in deployment.clients:
            client.abort()
        await deployment.broker.shutdown()


def program(name):
    """The path of a program. Skips the test if it is not installed."""
    found = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    return found or pytest.skip(f"{name} is not installed")


def output_of(name, *arguments):
    return subprocess.check_output([program(name), *arguments], text=True)


@asynccontextmanager
async def server(name, *arguments, port):
    """Run another server; it listens when the block begins."""
    process = await asyncio.create_subprocess_exec(program(name), *arguments)
    try:
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while not await _listens(port):
                assert process.returncode is None
                await asyncio.sleep(0.02)
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _listens(port):
    try:
        (await dial(port)).abort()
    except ConnectionError:
        return False
    return True


async def may_publish(client, topic):
    client.publish(topic)
    return (await client.next(Puback)).reason != 0x87
