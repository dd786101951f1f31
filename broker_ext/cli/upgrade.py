"""`upgrade` and `new-generation`: steps that the broker usually takes by itself at start."""

import typer

from broker_ext.cli.options import StoreOptions, at_store

app = typer.Typer()


@app.command()
@at_store
def upgrade(store: StoreOptions) -> None:
    """Upgrade a store that an earlier release wrote.

    Stop the broker first. The broker also upgrades the store automatically at start. Use this
    command if upgrading a large store would exceed your service manager's start timeout.
    """
    from broker_ext.cli import maintenance  # noqa: PLC0415 - not for `--help`

    if not maintenance.upgrade(store):
        typer.echo(f"the store in {store.data} has the current format")


@app.command()
@at_store
def new_generation(store: StoreOptions) -> None:
    """Tell clients that the store was rolled back.

    The broker cannot notice that a snapshot of its whole machine or disk was restored. Run this
    command after such a restore, before the broker starts. No data is deleted. Returning clients
    and followers get a 409, as after `restore`.
    """
    from broker_ext.cli import maintenance  # noqa: PLC0415 - not for `--help`

    maintenance.new_generation(store)
