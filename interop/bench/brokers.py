"""Starts each broker of the comparison, and measures the CPU time, memory and disk that it uses."""

import contextlib
import importlib.util
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import trustme

from broker_ext.cli.demo.broker import free_ports
from broker_ext.shards.hosting.local_nats import find_nats_server
from interop.bench.client import HOST, USER, Link, Lost
from interop.bench.clustering import JOINED
from storage.encryption.keys import add_key

STORES: Final = ("lmdb", "sqlite")
ACL_USERS: Final = 10_000
START_S: Final = 120.0
STOP_S: Final = 20.0
_TICKS: Final = os.sysconf("SC_CLK_TCK")
_SERVE: Final = (sys.executable, "-c", "from broker_ext.cli import main; main()", "serve")
_ROOT: Final = Path(__file__).resolve().parents[2]
_PEM: Final = "broker.pem"

_HOST_PROGRAM: Final = """\
import asyncio, json, sys
from amqtt.broker import Broker

async def main():
    broker = Broker(json.loads(sys.argv[1]))
    await broker.start()
    await asyncio.Event().wait()

asyncio.run(main())
"""
_MOSQUITTO: Final = """\
listener {port} {host}
allow_anonymous true
persistence_location {directory}/
max_queued_messages 0
max_queued_bytes 0
max_packet_size 268435455
set_tcp_nodelay true
user root
"""
_NATS: Final = """\
server_name: bench
listen: "{host}:-1"
jetstream {{ store_dir: "{directory}/data", sync_interval: always }}
mqtt {{
    listen: "{host}:{port}"
    max_ack_pending: 100
    ack_wait: "10m"
    {tls}
}}
"""


@dataclass(frozen=True)
class Kind:
    """One column of the table. note: its setting, in a few words.

    slow: it gets smaller sizes where its cost grows with what is queued.
    tls_group: the group of its clients' key exchange, as OpenSSL names it.
    checkout: the source that runs, if it is ours.
    embedded: a program runs the plugin on asyncio's own loop, instead of `serve`.
    options: the plugin's options in every scenario.
    bind: the address on which a single broker listens.
    """

    name: str
    note: str
    program: str
    store: str = ""
    settings: str = ""
    slow: bool = False
    encrypted: bool = False
    cluster: bool = False
    tls: bool = False
    tls_group: str = "prime256v1"
    acl: bool = False
    checkout: Path = _ROOT
    embedded: bool = False
    options: dict[str, Any] = field(default_factory=dict, hash=False)
    bind: str = HOST

    @property
    def is_this_source(self) -> bool:
        """Whether it is our broker, from the checkout that runs the benchmark."""
        return bool(self.store) and self.checkout == _ROOT

    def command(self, directory: Path, port: int, options: dict[str, Any]) -> Sequence[str]:
        """Write the broker's configuration into the directory, and return its command line."""
        pem = str(directory / _PEM)
        listener: dict[str, Any] = {"type": "tcp"}
        if self.tls:
            listener |= {"ssl": True, "certfile": pem, "keyfile": pem}
        if self.store:
            return self._own_command(directory, port, options, listener)
        if self.program == "amqtt":
            config = directory / "broker.yaml"
            auth = {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": False}}
            listeners = {"default": listener | {"bind": f"{self.bind}:{port}"}}
            config.write_text(json.dumps({"listeners": listeners, "plugins": auth}))
            return (sys.executable, "-m", "amqtt.scripts.broker_script", "-c", str(config))
        if self.name == "nats":
            config = directory / "nats.conf"
            tls = (
                f'tls {{ cert_file: "{pem}", key_file: "{pem}", timeout: 30 }}' if self.tls else ""
            )
            config.write_text(_NATS.format(host=self.bind, port=port, directory=directory, tls=tls))
            return (self.program, "-c", str(config))
        config = directory / "mosquitto.conf"
        text = _MOSQUITTO.format(port=port, host=self.bind, directory=directory) + self.settings
        if "plugin " not in self.settings:  # Mosquitto refuses to have both
            text += "persistence true\n"
        if self.tls:
            text += f"certfile {pem}\nkeyfile {pem}\n"
        config.write_text(text)
        return (self.program, "-c", str(config))

    def _own_command(
        self, directory: Path, port: int, options: dict[str, Any], listener: dict[str, Any]
    ) -> Sequence[str]:
        config = directory / "broker.yaml"
        if self.acl:
            access = {"acl_file": str(_write_acl(directory)), "allow_anonymous": True}
            options = options | {"access": access}
        plugins = {
            "amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True},
            "broker_ext.DurableSessionPlugin": options,
        }
        sections: dict[str, Any] = {"plugins": plugins}
        if self.embedded:
            where = {"data": str(directory / "data"), "store": self.store}
            plugins["broker_ext.DurableSessionPlugin"] = options | where
            sections["listeners"] = {"default": listener | {"bind": f"{self.bind}:{port}"}}
            return (sys.executable, "-c", _HOST_PROGRAM, json.dumps(sections))
        if self.tls:
            sections["listeners"] = {"default": listener}
        config.write_text(json.dumps(sections))
        if self.cluster:
            program = (sys.executable, "-m", "interop.bench.clustering", str(directory))
            return (*program, str(port), "--store", self.store, "--config", str(config))
        data = ["--data", str(directory / "data"), "--store", self.store]
        if self.encrypted:
            keys = directory / "keys"
            if not keys.exists():
                add_key(keys, "bench")
            data += ["--key-file", str(keys)]
        return (*_SERVE, *data, "--bind", f"{self.bind}:{port}", "--config", str(config))


def _write_acl(directory: Path) -> Path:
    """Write rules for many users. The fleet's own user is allowed by the last pattern."""
    rules = [f"user user-{n}\ntopic read d/{n}/#\ntopic write d/{n}/up" for n in range(ACL_USERS)]
    rules += [f"user {USER.decode()}\ntopic deny d/secret\n", "pattern d/%u/#", "pattern f/#"]
    (directory / "acl").write_text("\n".join(rules))
    return directory / "acl"


def with_acl(kind: Kind) -> Kind:
    """Our broker behind an ACL file."""
    note = f"{kind.note}; ACL file of {ACL_USERS:,} users"
    return replace(kind, name=f"{kind.name} acl", note=note, acl=True)


def embedded(kind: Kind) -> Kind:
    """Our broker as a plugin in another program."""
    return replace(kind, name=f"{kind.name} embedded", embedded=True)


def of_checkout(kind: Kind, checkout: Path) -> Kind:
    """Our broker as another checkout has it, with the packages that are installed here."""
    note = f"{kind.note}; the source in {checkout}"
    return replace(kind, name=f"{kind.name} {checkout.name}", note=note, checkout=checkout)


def kind_of_store(store: str, *, encrypted: bool = False) -> Kind:
    """Our broker on one of its stores."""
    name, note = f"durable {store}", "acknowledges after fsync"
    if encrypted:
        name, note = f"{name} sealed", f"{note}; payloads sealed"
    return Kind(name, note, sys.executable, store=store, encrypted=encrypted)


def clustered(stores: Sequence[str]) -> list[Kind]:
    """Our broker on each store, alone and in a cluster."""
    note = "acknowledges after two of three NATS servers have synced; everything on one machine"
    return [
        kind
        for store in stores
        for kind in (
            kind_of_store(store),
            Kind(f"cluster {store}", note, sys.executable, store=store, cluster=True),
        )
    ]


def installed(
    stores: Sequence[str],
    sqlite_plugin: str | None = None,
    *,
    mosquitto: str | None = None,
    encrypted: bool = False,
) -> list[Kind]:
    """Every broker that can be started here.

    encrypted: ours once more, encrypted.
    sqlite_plugin: of Mosquitto 2.1, its ``persist-sqlite`` library; then that is a column, too.
    mosquitto: the program; None = the one that is installed.
    """
    kinds = [kind_of_store(store) for store in stores]
    if encrypted:
        kinds += [kind_of_store(store, encrypted=True) for store in stores]
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    mosquitto = mosquitto or shutil.which("mosquitto", path=path)
    if mosquitto:
        kinds.append(Kind("mosquitto", "in RAM, written at exit", mosquitto))
        autosave = "autosave_interval 1\n"
        note = "in RAM, written about once a second"
        kinds.append(Kind("mosquitto autosave", note, mosquitto, settings=autosave))
        if sqlite_plugin:
            durable = f"plugin {sqlite_plugin}\nplugin_opt_sync full\nplugin_opt_flush_period 0\n"
            note = "persist-sqlite, sync full, flush 0"
            kinds.append(Kind("mosquitto sqlite", note, mosquitto, settings=durable))
    if importlib.util.find_spec("amqtt"):
        kinds.append(Kind("amqtt", "in RAM, acknowledges before it routes", "amqtt", slow=True))
    if nats := find_nats_server():
        kinds.append(Kind("nats", "MQTT on JetStream, sync_interval always", nats, slow=True))
    return kinds


def _certify(pem: Path, group: str) -> ssl.SSLContext:
    """Write a broker's key (ECDSA P-256) and certificate. Returns a context that trusts it.

    group: the only one that clients offer. Else the settings of OpenSSL decide the result.
    """
    authority = trustme.CA()
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    try:
        context.set_ecdh_curve(group)
    except ssl.SSLError:
        raise Lost(f"this Python cannot choose the group {group}") from None
    return context


def free_port() -> int:
    (port,) = free_ports(1)
    return port


def rss_bytes(pid: int) -> tuple[int, int]:
    """Return a process's total resident memory, and the part that is not mapped from files."""
    found = {}
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        key, _, value = line.partition(":")
        if key in ("VmRSS", "RssAnon"):
            found[key] = int(value.split()[0]) * 1024
    return found["VmRSS"], found["RssAnon"]


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that one process has used, user and system."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


class Broker:
    """A broker process. ``start_s`` is the time that it took to answer its first CONNECT."""

    def __init__(
        self, kind: Kind, directory: Path, options: dict[str, Any] | None = None, *, port: int = 0
    ) -> None:
        self.kind = kind
        self.port = port or free_port()
        self.tls = _certify(directory / _PEM, kind.tls_group) if kind.tls else None
        self.data = directory / "data"
        self._log = directory / "broker.log"
        self._joined = directory / JOINED if kind.cluster else directory
        command = kind.command(directory, self.port, kind.options | (options or {}))
        began = time.monotonic()
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                cwd=kind.checkout,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.pid = self._process.pid
        try:
            self.wait(self.port)
        except BaseException:
            self.kill()
            raise
        self.start_s = time.monotonic() - began

    def wait(self, port: int, client_id: str = "probe") -> None:
        """Wait until it accepts a client at a port. Raises Lost."""
        end = time.monotonic() + START_S
        while True:
            if self._process.poll() is not None:
                last = self._log.read_text(errors="replace")[-500:]
                raise Lost(f"{self.kind.name} ended with {self._process.returncode}: {last}")
            try:
                Link(port, client_id, clean=True, timeout_s=5, tls=self.tls).leave()
            except Lost:
                if time.monotonic() > end:
                    raise Lost(f"{self.kind.name} does not listen") from None
                time.sleep(0.005)
            else:
                if self._joined.exists():
                    return
                time.sleep(0.05)

    def cpu_s(self) -> float:
        """CPU seconds that it has used, user and system; with all processes of a cluster."""
        ticks = 0
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):  # it has ended
                fields = stat.read_text().rpartition(")")[2].split()
                if int(fields[2]) == self._process.pid:  # its group
                    ticks += int(fields[11]) + int(fields[12])
        return ticks / _TICKS

    def rss(self) -> tuple[int, int]:
        """See rss_bytes."""
        return rss_bytes(self._process.pid)

    def peak_bytes(self) -> int:
        """The most resident memory that it has had, with the pages of mapped files."""
        status = Path(f"/proc/{self.pid}/status").read_text(encoding="utf-8")
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024

    def disk_bytes(self) -> int:
        """Return the disk space that the data directory occupies."""
        return sum(file.stat().st_blocks * 512 for file in self.data.rglob("*"))

    def kill(self) -> None:
        """Kill the broker's whole process group."""
        if self._process.returncode == -signal.SIGKILL:
            return  # the group is gone, and its id may belong to another group by now
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(STOP_S)

    def stop(self) -> None:
        """SIGTERM; SIGKILL if that does not help."""
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(STOP_S)
        self.kill()


@contextlib.contextmanager
def fresh(kind: Kind, options: dict[str, Any] | None = None) -> Iterator[Broker]:
    """A broker with an empty data directory, which is gone afterwards."""
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        broker = Broker(kind, Path(directory), options)
        try:
            yield broker
        finally:
            broker.kill()
