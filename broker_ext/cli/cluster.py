"""The commands for clusters.

`cluster` lists the nodes, or moves the sessions to another node. `cluster-init` generates the
configuration files and certificates for each host.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate, NoAnswer, NoBroker, OperationRefused
from broker_ext.cli.command_group import refuse_on_windows
from broker_ext.cli.options import DataOption, JsonOption, ShardOption, directory
from broker_ext.cli.printing import print_json, readable, warn_if_incomplete
from broker_ext.cli.tables import print_table
from broker_ext.config.data_directory import DEFAULT_DATA

if TYPE_CHECKING:
    from broker_ext.admin.cluster import ClusterStatus

app = typer.Typer()

MOVE_S: Final = 30.0
POLL_S: Final = 0.2


@app.command("cluster")
def show_cluster(
    data: DataOption = DEFAULT_DATA,
    move: Annotated[
        str | None,
        typer.Option(metavar="NODE", help="Make this node the owner, which serves the sessions."),
    ] = None,
    apply_limits: Annotated[
        bool,
        typer.Option(
            "--apply-limits",
            help="With --move: move even if NODE has stricter limits. These limits may delete "
            "messages.",
        ),
    ] = False,
    shard: ShardOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the nodes and NATS servers of a cluster.

    Run the command on any node. The column `behind` counts the log records that a node has not
    applied yet. Exits with 1 if no node owns the sessions.

    With --move, the owner closes its connections gracefully, and NODE takes over. Each shard has
    its own owner, so --move needs --shard if there are shards.
    """
    if apply_limits and move is None:
        raise typer.BadParameter("--apply-limits needs --move")
    where: dict[str, Any] = {} if shard is None else {"shard": shard}
    if move is None:
        found = call(data, "cluster", **where)
    else:
        found = _move(data, move, apply_limits, where)
    warn_if_incomplete(found)
    if as_json:
        print_json(found)
    else:
        columns = ["node", "role", "behind", "address", "trouble"]
        if any("shard" in node for node in found["nodes"]):
            columns.insert(1, "shard")
        print_table(
            columns, [[readable(str(node[name])) for name in columns] for node in found["nodes"]]
        )
        for node in found["nodes"]:
            for line in filter(
                None, [node.get("forwarding_trouble"), *node.get("differences", ())]
            ):
                of_shard = f", shard {node['shard']}" if "shard" in node else ""
                typer.echo(readable(f"{node['node']}{of_shard}: {line}"))
        typer.echo()
        servers = [(readable(server["name"]), server["state"]) for server in found["servers"]]
        print_table(("NATS server", "state"), servers or [("none answers", "")])
    if not found["owner"]:
        raise typer.Exit(1)


def _move(data: Path, node: str, apply_limits: bool, where: dict[str, Any]) -> ClusterStatus:
    """Request a move, and wait until ``node`` owns the sessions. Raises CannotOperate.

    where: The argument that names a shard, if there is one.
    """
    call(data, "cluster_move", node=node, apply_limits=apply_limits, **where)
    end_s = time.monotonic() + MOVE_S
    while time.monotonic() < end_s:
        # The queried node may be the old owner, which restarts. Its supervisor then returns 503.
        with suppress(NoBroker, NoAnswer, OperationRefused):
            found: ClusterStatus = call(data, "cluster", **where)
            if found["owner"] == node:
                return found
        time.sleep(POLL_S)
    reason = f"node {node} was not confirmed as the owner within {MOVE_S:.0f} s"
    raise CannotOperate(f"{reason}: run `amqtt-durable cluster` on that node, and check its log")


@app.command("cluster-init")
def init_cluster(
    target: Annotated[
        Path, typer.Argument(parser=directory, metavar="DIR", help="A new directory for the files.")
    ],
    hosts: Annotated[
        list[str], typer.Argument(metavar="HOST", help="Three or more host names or IP addresses.")
    ],
    mqtt_name: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="An additional host name that devices connect to. Repeatable."
        ),
    ] = None,
    config_dir: Annotated[
        Path, typer.Option(help="Directory in which you will install the files on each host.")
    ] = Path("/etc/amqtt-durable"),
    node_dir: Annotated[Path, typer.Option(help="Data directory of each node.")] = Path(
        "/var/lib/amqtt-durable"
    ),
    nats_dir: Annotated[Path, typer.Option(help="Data directory of each NATS server.")] = Path(
        "/var/lib/nats"
    ),
    log_name: Annotated[str, typer.Option(help="Name of the cluster's log in NATS.")] = "0",
    shards: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="Distribute the sessions over N shards, which run on all hosts."
        ),
    ] = None,
) -> None:
    """Create configurations and certificates for a cluster.

    Every host runs a node, and the first three hosts also run NATS. All connections between hosts
    are encrypted and authenticated. To keep the store of an existing broker, name that broker's
    host first.
    """
    refuse_on_windows()
    try:
        from broker_ext.cluster.deployment import CA_FOLDER, Deployment  # noqa: PLC0415
        from broker_ext.shards.hosting import sharded_deployment  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise CannotOperate(f"{error}: install the extra `cluster`") from error
    given = (hosts, mqtt_name or [], config_dir, node_dir, nats_dir, log_name)
    try:
        sharded = None if shards is None else sharded_deployment.ShardedDeployment(*given, shards)
        (sharded or Deployment(*given)).write(target)
    except (ValueError, OSError) as error:
        raise CannotOperate(str(error)) from error
    typer.echo(
        f"Copy the files in {target / 'HOST'} to {config_dir} on each host, and run there:\n"
        f"  nats-server -c {config_dir / 'nats.conf'}\n"
        f"  amqtt-durable serve --config {config_dir / 'broker.yaml'}\n"
        "Devices need mqtt-ca.pem, and a user in the file passwd of every host.\n"
        f"No host needs the CA keys in {target / CA_FOLDER}: keep them offline."
    )
    if sharded is not None:
        typer.echo(
            f"The logs reserve {sharded.nats_bytes >> 20} MiB in {nats_dir}, where NATS uses at"
            " most three quarters of the free space.\n"
            f"For a load balancer, copy the files in {target / sharded_deployment.PROXY_FOLDER} to"
            f" {config_dir} on another machine, and run there:\n"
            f"  haproxy -f {config_dir / 'haproxy.cfg'}"
        )
