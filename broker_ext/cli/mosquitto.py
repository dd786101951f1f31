"""Declares the command `import-mosquitto`. ``mosquitto_import`` has the implementation."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from broker_ext.cli.options import StoreOptions, at_store

app = typer.Typer()


@app.command()
@at_store
def import_mosquitto(  # noqa: PLR0913, PLR0917 - each is an option
    store: StoreOptions,
    conf: Annotated[Path, typer.Argument(metavar="CONF", help="Mosquitto's configuration file.")],
    output: Annotated[Path, typer.Option(help="The YAML file to write.")] = Path("broker.yaml"),
    kind: Annotated[
        Literal["sqlite", "lmdb"], typer.Option("--store", help="Storage backend of the new store.")
    ] = "sqlite",
    db: Annotated[
        Path | None, typer.Option(help="Path of mosquitto.db, if different from the path in CONF.")
    ] = None,
    volume: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HOST:CONTAINER", help="A volume of Mosquitto's container, as in `docker run`."
        ),
    ] = None,
    defaults: Annotated[
        Literal["1.6", "2"], typer.Option(help="The Mosquitto version whose defaults apply.")
    ] = "2",
    drop: Annotated[
        list[str] | None,
        typer.Option(
            metavar="DIRECTIVE",
            help="Import without this unsupported setting, even if that widens access or "
            "loses messages.",
        ),
    ] = None,
    config_only: Annotated[
        bool,
        typer.Option(
            "--config-only", help="Convert only the configuration, and skip the database."
        ),
    ] = False,
    allow_stale: Annotated[
        bool,
        typer.Option(
            "--allow-stale",
            help="Import even if Mosquitto is running or has crashed. Recent messages may be "
            "missing.",
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="Check the import and print the YAML, without writing any files."
        ),
    ] = False,
) -> None:
    """Import Mosquitto's configuration and sessions.

    Stop Mosquitto first. Sessions keep their subscriptions and their queued and in-flight messages.
    The command never changes Mosquitto's files or an existing store.
    """
    from broker_ext.cli.mosquitto_import import Import  # noqa: PLC0415 - not for `--help`

    if db and config_only:
        raise typer.BadParameter("--db and --config-only cannot be used together")
    job = Import(
        conf,
        store,
        kind,
        output,
        volumes=volume or [],
        is_version_1=defaults == "1.6",
        is_dry=dry_run,
    )
    job.check_config(accepted=drop or [])
    job.run(None if config_only else db or job.translation.database, allow_stale=allow_stale)
