"""Generates the files of `cluster-init --shards`: a cluster's files, and files for HAProxy.

Each host gets a second listener for HAProxy. That listener accepts a PROXY header from any address,
but then requires a client certificate from the proxy CA.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from broker_ext.cluster.certificates import CertifiedKey, issue
from broker_ext.cluster.deployment import (
    CA_FOLDER,
    MQTT_PORT,
    Deployment,
    listening,
    write_identity,
)
from broker_ext.config.cluster import shard_log_name
from broker_ext.config.shards import ShardSettings
from broker_ext.shards.hosting.haproxy import haproxy_config
from broker_ext.shards.log.subjects import SharedSubjects
from storage.log.jetstream import Subjects
from storage.system.files import make_directory, write_file

PROXY_FOLDER: Final = "_haproxy"
PROXIED_PORT: Final = 8884
PORT_STEP: Final = 10
LOGS_MIB: Final = 1024
"""The total size of the shards' replication logs, the same as for an unsharded cluster."""
LOG_MIB_MIN: Final = 256
"""Twice what the default limits need (``broker_ext.cluster.node.check``)."""


@dataclass(frozen=True)
class ShardedDeployment(Deployment):
    """A cluster with shards. The constructor raises ValueError.

    Only the first host may create the logs, because that host may have the stores from a split. The
    owners are balanced later (``broker_ext.shards.hosting.owner_placement``).

    count: the number of shards.
    """

    count: int

    def __post_init__(self) -> None:
        super().__post_init__()
        shard_log_name(self.log_name, self._shards.count - 1)

    @property
    def nats_bytes(self) -> int:
        """The disk space that the streams reserve on each NATS server."""
        return self._shards.log_max_bytes + (self.count * self._log_mib << 20)

    @property
    def _shards(self) -> ShardSettings:
        return ShardSettings(self.count, PORT_STEP)

    @property
    def _log_mib(self) -> int:
        return max(LOGS_MIB // self.count, LOG_MIB_MIN)

    def _permissions(self) -> tuple[list[str], list[str]]:
        logs: list[Subjects | SharedSubjects] = [SharedSubjects(self.log_name)]
        logs += [Subjects(shard_log_name(self.log_name, index)) for index in range(self.count)]
        published = dict.fromkeys(subject for log in logs for subject in log.published)
        subscribed = dict.fromkeys(subject for log in logs for subject in log.subscribed)
        return list(published), list(subscribed)

    def _broker(self, host: str) -> tuple[dict[str, Any], dict[str, Any]]:
        listeners, options = super()._broker(host)
        listeners["haproxy"] = {
            "type": "tcp",
            "bind": str(listening(host, PROXIED_PORT)),
            "ssl": True,
            "certfile": self._file("proxied.pem"),
            "keyfile": self._file("proxied.key"),
            "cafile": self._file("proxy-ca.pem"),
        }
        options["access"]["listeners"] = {
            "haproxy": {"proxy_from": ["0.0.0.0/0", "::/0"], "require_certificate": True}
        }
        options["cluster"]["log_max_bytes"] = f"{self._log_mib}MiB"
        options["shards"] = {"count": self.count, "port_step": PORT_STEP}
        return listeners, options

    def _write_more(self, target: Path, mqtt_ca: CertifiedKey) -> None:
        ca = issue("amqtt-durable proxy CA")
        write_identity(target / CA_FOLDER, "proxy-ca", ca)
        for host in self.hosts:
            write_file(target / host / "proxy-ca.pem", ca.certificate_pem)
            write_identity(target / host, "proxied", issue("shards", ca, [host]))
        folder = target / PROXY_FOLDER
        make_directory(folder)
        write_file(folder / "proxy-ca.pem", ca.certificate_pem)
        front = issue("MQTT broker", mqtt_ca, [*self.hosts, *self.mqtt_names])
        for name, identity in (("front", front), ("haproxy", issue("HAProxy", ca))):
            write_file(folder / f"{name}.pem", identity.certificate_pem + identity.key_pem())
        files = {"certificate": "front.pem", "identity": "haproxy.pem", "ca": "proxy-ca.pem"}
        config = haproxy_config(
            self.hosts,
            self._shards,
            port=MQTT_PORT,
            backend_port=PROXIED_PORT,
            files={job: self._file(name) for job, name in files.items()},
        )
        write_file(folder / "haproxy.cfg", config)
