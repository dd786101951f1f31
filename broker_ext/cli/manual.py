"""`docs`: the pages of the manual, which the package ships as Markdown files."""

from __future__ import annotations

import sys
from importlib.resources import files
from typing import Final

import typer

from broker_ext.admin.errors import CannotOperate

PAGES: Final = (
    "configuration",
    "resume",
    "operating",
    "site",
    "cluster",
    "limits",
    "sinks",
    "sealing",
    "mqtt5",
    "history",
    "clients",
    "mosquitto",
)
"""In the order in which most people need them."""


def show(name: str | None) -> None:
    """Print a page; without a name, what pages there are. Raises CannotOperate."""
    if name is None:
        for page in PAGES:
            typer.echo(f"{page:15}{_summary(_read(page))}")
        return
    if name not in PAGES:
        raise CannotOperate(f"there is no page {name!r}; there are {', '.join(PAGES)}")
    text = _read(name)
    if not sys.stdout.isatty():
        typer.echo(text, nl=False)
        return
    from rich.console import Console  # noqa: PLC0415 - for a terminal only
    from rich.markdown import Markdown  # noqa: PLC0415

    Console().print(Markdown(text))


def _read(page: str) -> str:
    return (files("broker_ext") / "docs" / f"{page}.md").read_text(encoding="utf-8")


def _summary(text: str) -> str:
    """The first line behind the title."""
    return text.split("\n\n")[1].replace("\n", " ")
