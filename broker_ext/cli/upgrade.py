"""`upgrade`: what the broker does by itself at start, as a step of its own."""

from __future__ import annotations

import typer

from broker_ext.cli.options import StoreOptions, at_store

app = typer.Typer()


@app.command()
@at_store
def upgrade(store: StoreOptions) -> None:
    """Upgrade a stopped store of an earlier release.

    The broker does this by itself when it starts. Use the command for a large store, if your
    service manager limits the time of a start.
    """
    from broker_ext.cli import maintenance  # noqa: PLC0415 - not for `--help`

    if not maintenance.upgrade(store):
        typer.echo(f"the store in {store.data} has the current format")
