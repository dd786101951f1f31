"""The command `health`, which fetches `/health/ready` through the control socket."""

import typer

from broker_ext.admin.client import readiness
from broker_ext.cli.advice import with_data
from broker_ext.cli.checks import check_line
from broker_ext.cli.options import DataOption, JsonOption
from broker_ext.cli.printing import print_json
from broker_ext.config.data_directory import DEFAULT_DATA

app = typer.Typer()


@app.command()
def health(data: DataOption = DEFAULT_DATA, as_json: JsonOption = False) -> None:
    """Run the broker's health checks.

    Exits with 1 if a check fails.
    """
    found = readiness(data)
    if as_json:
        print_json(found)
    else:
        for check in found["checks"]:
            typer.echo(with_data(check_line(check), data))
    if not found["ready"]:
        raise typer.Exit(1)
