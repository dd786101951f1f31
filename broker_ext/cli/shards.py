"""The command `shards`: the state of each shard."""

from __future__ import annotations

import typer

app = typer.Typer()
