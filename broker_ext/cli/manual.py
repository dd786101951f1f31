"""The command `docs`, which prints the pages of the manual and their example files."""

import re
import sys
import textwrap
from pathlib import Path
from typing import Final

import typer

from broker_ext.admin.errors import CannotOperate

_DOCS: Final = Path(__file__).parents[1] / "docs"

PATH: Final = (
    "install",
    "tutorial",
    "concepts",
    "receiving",
    "embedding",
    "devices",
    "commands",
    "logins",
    "acl",
    "production",
)
"""The pages that are read in order. Each continues the program of the page before."""
SECTIONS: Final = {
    "From install to production": PATH,
    "Build": (
        "batches",
        "subscribe",
        "delayed",
        "silence",
        "testing",
        "frameworks",
        "irrigation",
        "sleeping",
        "users",
        "tokens",
        "webhooks",
        "followers",
        "commander",
        "amqtt",
    ),
    "Run and grow": (
        "attach",
        "remote",
        "tls",
        "proxies",
        "encryption",
        "standalone",
        "containers",
        "gateway",
        "backup",
        "upgrading",
        "mosquitto",
        "bridges",
        "edits",
        "cluster",
        "shards",
    ),
    "When it fails": ("monitoring", "dashboard", "deadletters", "replay", "troubleshooting"),
    "Reference": (
        "guarantees",
        "handlers",
        "broker",
        "access",
        "options",
        "configuration",
        "retention",
        "mqtt",
        "events",
        "metrics",
        "sizing",
        "platforms",
        "libraries",
    ),
}
"""The pages of each part of the manual, in the order in which most readers need them."""
PAGES: Final = tuple(page for pages in SECTIONS.values() for page in pages)
ALIASES: Final = {
    "backend": "embedding",
    "batch": "batches",
    "checklist": "production",
    "clients": "devices",
    "command": "commands",
    "dead-letters": "deadletters",
    "delay": "delayed",
    "durability": "guarantees",
    "example": "irrigation",
    "handler": "receiving",
    "history": "followers",
    "limitations": "guarantees",
    "limits": "configuration",
    "login": "logins",
    "mqtt5": "mqtt",
    "performance": "sizing",
    "plugins": "followers",
    "protocol": "mqtt",
    "proxy": "proxies",
    "recall": "commands",
    "receipts": "events",
    "renames": "edits",
    "restore": "backup",
    "resume": "devices",
    "retries": "handlers",
    "retry": "handlers",
    "rpc": "commands",
    "security": "logins",
    "send": "commands",
    "sessions": "mqtt",
    "sinks": "webhooks",
    "sqlalchemy": "irrigation",
    "sse": "irrigation",
    "systemd": "production",
    "tasmota": "commands",
    "timer": "delayed",
    "timers": "delayed",
}
"""Other names of pages, which readers try first."""


def show(name: str | None) -> None:
    """Print a page, an example file, the changelog, or the page that best matches a keyword.

    Without a name, list the pages. Raises CannotOperate if nothing matches.
    """
    if name is None:
        typer.echo("\n\n".join(map(_contents, SECTIONS)))
        return
    examples = _examples()
    if name in examples:
        typer.echo(examples[name].read_text(encoding="utf-8"), nl=False)
        return
    page = name.lower().removesuffix(".md")
    page = ALIASES.get(page, page)
    if page in PAGES or page == "changelog":
        _print(page)
        return
    matches = _search(name)
    if not matches:
        raise CannotOperate(
            f"no page is named {name!r} or mentions it. The pages are {', '.join(PAGES)}. "
            f"The examples are {', '.join(examples)}."
        )
    _print(matches[0])
    typer.echo(
        f"\nPages that mention {name!r}: {', '.join(matches)}. The first is shown.", err=True
    )


def _search(keyword: str) -> list[str]:
    """Return the pages that mention a keyword, best match first.

    Pages that have the keyword in a heading come first. The number of mentions decides the rest.
    """
    pattern = re.compile(rf"(?<!\w){re.escape(keyword)}", re.IGNORECASE)
    scores: dict[str, tuple[bool, int]] = {}
    for page in PAGES:
        lines = [line for line in _read(page).splitlines() if pattern.search(line)]
        if lines:
            scores[page] = (any(line.startswith("#") for line in lines), len(lines))
    return sorted(scores, key=scores.__getitem__, reverse=True)


def _print(page: str) -> None:
    text = _read(page)
    if not sys.stdout.isatty():
        typer.echo(text, nl=False)
        return
    from rich.console import Console  # noqa: PLC0415 - for a terminal only
    from rich.markdown import Markdown  # noqa: PLC0415

    Console().print(Markdown(text))


def _contents(section: str) -> str:
    lines = (
        textwrap.fill(f"{page:15} {_summary(_read(page))}", 100, subsequent_indent=" " * 16)
        for page in SECTIONS[section]
    )
    return "\n".join((f"{section}:", *lines))


def _read(page: str) -> str:
    file = _changelog() if page == "changelog" else _DOCS / f"{page}.md"
    return file.read_text(encoding="utf-8")


def _changelog() -> Path:
    """Return the changelog, which is in the package in a wheel, and at the root in a checkout."""
    packaged = _DOCS.parent / "CHANGELOG.md"
    return packaged if packaged.is_file() else _DOCS.parents[1] / "CHANGELOG.md"


def _examples() -> dict[str, Path]:
    """Return the example files by name. An example of several files has names such as ``a/b.py``.

    They are beside the pages in a wheel, and in ``interop`` in a checkout.
    """
    root = _DOCS if (_DOCS / "examples").is_dir() else _DOCS.parents[1] / "interop"
    patterns = ("examples/*", "examples/[a-z]*/*", "deploy/*")
    found = sorted(path for one in patterns for path in root.glob(one) if path.is_file())
    return {"/".join(path.relative_to(root).parts[1:]): path for path in found}


def _summary(text: str) -> str:
    """Return the first paragraph after a page's title, as one line."""
    return text.split("\n\n")[1].replace("\n", " ")
