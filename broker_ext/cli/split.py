"""The command `split`: one store becomes shards, or shards become more."""

from __future__ import annotations

import typer

app = typer.Typer()
