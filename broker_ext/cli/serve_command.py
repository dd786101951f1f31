"""Declares the command `serve`."""

import gc
from pathlib import Path
from typing import Annotated, Literal

import typer

from broker_ext.cli.command_group import refuse_on_windows
from broker_ext.cli.options import DATA_HELP, Kind, SealTopicsOption, directory
from broker_ext.config.data_directory import DEFAULT_DATA


def serve(  # noqa: PLR0913 - each is an option
    *,
    data: Annotated[
        Path | None,
        typer.Option(
            parser=directory,
            metavar="DIR",
            help=f"{DATA_HELP}  [default: {DEFAULT_DATA}]",
            show_default=False,
        ),
    ] = None,
    bind: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address of the MQTT listener, such as [::1]:1883, or :1883 for all "
            "interfaces. Port 0 selects a free port.  [default: 127.0.0.1:1883]",
            show_default=False,
        ),
    ] = None,
    store: Annotated[
        Kind | None,
        typer.Option(help="Storage backend.  [default: sqlite]", show_default=False),
    ] = None,
    durability: Annotated[
        Literal["fsync", "os"] | None,
        typer.Option(
            help="With fsync, acknowledged messages survive a power cut. With os, they "
            "survive only a crash of the broker.  [default: fsync]",
            show_default=False,
        ),
    ] = None,
    key_file: Annotated[
        Path | None,
        typer.Option(help="Encrypt messages at rest with the keys in this file (see `keygen`)."),
    ] = None,
    seal_topics: SealTopicsOption = False,
    admin: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT|off",
            help="Address of the dashboard and admin API.  [default: 127.0.0.1:8080]",
            show_default=False,
        ),
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="Distribute the sessions over N processes, to use more cores."
        ),
    ] = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="nats://A,B,C",
            help="Join a cluster through these NATS servers.",
        ),
    ] = None,
    name: Annotated[str | None, typer.Option(help="With --cluster: name of this node.")] = None,
    address: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[:PORT]",
            help="With --cluster: address at which other nodes connect to this node.",
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            help="Configuration file in amqtt's YAML format. Command-line options override "
            "the file."
        ),
    ] = None,
    check_config: Annotated[
        bool,
        typer.Option("--check-config", help="Check the configuration and its files, and exit."),
    ] = False,
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"] | None,
        typer.Option(
            help="Log level of all loggers. By default, amqtt's routine messages are hidden."
        ),
    ] = None,
    log_format: Annotated[
        Literal["text", "json"],
        typer.Option(help="Log as plain text, or as one JSON object per line."),
    ] = "text",
) -> None:
    """Run the broker until SIGTERM or SIGINT.

    Without --config, the broker accepts every client, and therefore listens only on loopback.
    """
    from broker_ext.cli import configuration, log_output, running  # noqa: PLC0415 - not for `--help`
    from broker_ext.config.validation import parse_bind  # noqa: PLC0415

    gc.freeze()
    gc.enable()  # ``main`` has disabled the collector for the imports
    log_output.set_up_logging(log_level, as_json=log_format == "json")
    try:
        where = parse_bind(bind) if bind is not None else None
    except ValueError as exc:
        raise typer.BadParameter(str(exc), param_hint="--bind") from exc
    wanted = configuration.serving_config(
        configuration.read_yaml(config) if config else {},
        file=config,
        data=data,
        bind=where,
        store=store,
        durability=durability,
        key_file=key_file,
        seal_topics=seal_topics,
        admin=admin,
        cluster={"servers": cluster, "name": name, "address": address},
        shards=shards,
    )
    with configuration.reserved_ports(wanted):
        if not configuration.needs_supervisor(wanted):
            (running.check if check_config else running.run)(wanted)
            return
        refuse_on_windows()
        from broker_ext.cli.supervisor import Supervisor  # noqa: PLC0415 - only with shards

        supervisor = Supervisor(wanted, log_level, logs_json=log_format == "json")
        (supervisor.check if check_config else supervisor.run)()
