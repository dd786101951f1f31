"""Derives the configuration of one shard from the configuration of `serve --shards`."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from broker_ext.config.cluster import ClusterSettings, shard_log_name
from broker_ext.config.settings import read_settings
from broker_ext.config.validation import BindAddress, split_address
from broker_ext.config.yaml_file import PLUGIN
from broker_ext.shards.directory import shard_directory


def shard_config(
    config: Mapping[str, Any], index: int, servers: Sequence[str] = ()
) -> dict[str, Any]:
    """Return amqtt's configuration for the shard ``index``. Raises ValueError.

    servers: The URLs of the NATS server that the supervisor runs. Empty in a cluster.
    """
    ours = dict(config["plugins"][PLUGIN])
    settings = read_settings(ours)
    assert settings.shards is not None
    section = ours["shards"] if isinstance(ours["shards"], dict) else {}
    ours["shards"] = section | {"count": settings.shards.count, "index": index}
    if servers:
        ours["shards"]["servers"] = list(servers)
    ours["data"] = str(shard_directory(Path(settings.data).expanduser(), index))
    ours["admin"] = False
    if settings.cluster is not None:
        ours["cluster"] = ours["cluster"] | _node_of_shard(settings.cluster, index)
    read_settings(ours)
    return {**config, "plugins": {**config["plugins"], PLUGIN: ours}}


def _node_of_shard(cluster: ClusterSettings, index: int) -> dict[str, str]:
    """Return the cluster options that differ for each shard: the log name and the peer port."""
    host, port = split_address(cluster.address, 0)
    options = {"log_name": shard_log_name(cluster.log_name, index)}
    if port:
        options["address"] = str(BindAddress(host, port + index))
    return options
