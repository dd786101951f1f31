"""Generates the manual's page ``options``: `python -m interop.website.options`.

An option of the plugin is described by its declaration in ``Settings``, and the comments between
the declarations are the headings. An option of a nested section is described by its ``name: text``
entry in the docstring of the section's class. The page is committed, so that a clone has it too.
"""

import inspect
import re
from collections.abc import Iterable, Iterator
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any, NamedTuple

from broker_ext.config.access import COMMON_OPTIONS, LISTENER_OPTIONS, JwtOptions, ListenerAccess
from broker_ext.config.bridges import BridgeOptions, BridgeTopic
from broker_ext.config.cluster import ClusterSettings
from broker_ext.config.rate_limit import PublishRate
from broker_ext.config.settings import AdminSettings, Settings
from broker_ext.config.shards import ShardSettings
from broker_ext.config.sinks import BridgeSettings, SinkSettings, TlsSettings, WebhookSettings

PAGE = Path(__file__).resolve().parents[2] / "broker_ext" / "docs" / "options.md"

INTRODUCTION = """# All options

Every option of the plugin, with its default.

<!-- Generated from broker_ext/config/ by `python -m interop.website.options`. -->

The options belong under `broker_ext.DurableSessionPlugin` in the
[configuration file](configuration.md). Write a duration in seconds or with a unit (`90s`, `15m`,
`12h`, `7d`), and a size in bytes or with a unit (`64KiB`, `10GB`)."""


class Section(NamedTuple):
    """A nested section of the configuration.

    heading: the heading on the page.
    declaration: the dataclass whose own fields are the options.
    introduction: the text above the table.
    omitted: the fields that users cannot set in this section.
    """

    heading: str
    declaration: type
    introduction: str
    omitted: tuple[str, ...] = ()


SECTIONS = (
    Section(
        "Access",
        ListenerAccess,
        "Under `access`, or for one listener under `access.listeners.NAME`.",
        tuple(LISTENER_OPTIONS.keys() - COMMON_OPTIONS),
    ),
    Section("Listeners", ListenerAccess, "Under `access.listeners.NAME`.", COMMON_OPTIONS),
    Section("Tokens", JwtOptions, "Under `access.jwt`."),
    Section(
        "Rate limits",
        PublishRate,
        "Under `rate_limit`, or for one user under `rate_limit.users.NAME`.",
    ),
    Section("Admin", AdminSettings, "Under `admin`. `admin: on` uses all defaults."),
    Section(
        "Sinks",
        SinkSettings,
        "Under `sinks.NAME`, together with `type: webhook` or `type: bridge`.",
        ("name",),
    ),
    Section("Webhooks", WebhookSettings, "For a sink with `type: webhook`."),
    Section("Bridge sinks", BridgeSettings, "For a sink with `type: bridge`."),
    Section("Bridges", BridgeOptions, "Under `bridges.NAME`.", ("name",)),
    Section("Bridge topics", BridgeTopic, "In each entry of a bridge's `topics`."),
    Section("Outgoing TLS", TlsSettings, "Under the `tls` of a sink or a bridge."),
    Section("Cluster", ClusterSettings, "Under `cluster`."),
    Section("Shards", ShardSettings, "Under `shards`.", ("index", "servers")),
)

_UNITS = {
    "Bytes": (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)),
    "Seconds": (("d", 86_400), ("h", 3600), ("m", 60)),
}


def options_page() -> str:
    """Return the page as Markdown. Raises KeyError for an option without a description."""
    blocks = [INTRODUCTION, *_plugin_options()]
    for section in SECTIONS:
        blocks += [f"## {section.heading}", section.introduction, _table(_section_rows(section))]
    return "\n\n".join(blocks) + "\n"


def _plugin_options() -> Iterator[str]:
    for group in inspect.getsource(Settings).split("\n\n    # ")[1:]:
        heading, _, source = group.partition("\n")
        rows = [
            _row(option, option.metadata["meaning"] + _valid_values(option))
            for option in fields(Settings)
            if option.metadata and re.search(rf"^    {option.name}: ", source, re.MULTILINE)
        ]
        if rows:
            yield f"## {heading}"
            yield _table(rows)


def _section_rows(section: Section) -> Iterator[str]:
    docstring = re.sub(r"\n +", " ", inspect.getdoc(section.declaration) or "")
    meanings = dict(re.findall(r"^(\w+): (.*)", docstring, re.MULTILINE))
    own_fields = inspect.get_annotations(section.declaration)
    for option in fields(section.declaration):
        if option.name in own_fields and option.name not in section.omitted:
            meaning = meanings[option.name].replace("``", "`")
            yield _row(option, meaning[0].upper() + meaning[1:])


def _table(rows: Iterable[str]) -> str:
    return "\n".join(["| option | default | meaning |", "|---|---|---|", *rows])


def _row(option: Field[Any], meaning: str) -> str:
    text = meaning.removesuffix(" Required.")
    return f"| `{option.name.removesuffix('_s')}` | {_default(option, meaning)} | {text} |"


def _default(option: Field[Any], meaning: str) -> str:
    """Return the default. An empty default stands for whatever the description says of it."""
    if option.default is MISSING and option.default_factory is MISSING:
        return "required"
    if option.default not in (MISSING, None, "", ()):
        return f"`{_as_yaml(option, option.default)}`"
    if meaning.endswith("Required."):
        return "required"
    return "automatic" if re.search(r"If unset|By default|The default", meaning) else "none"


def _valid_values(option: Field[Any]) -> str:
    low, high = option.metadata["low"], option.metadata["high"]
    if high is not None:
        return f" From {_as_yaml(option, low)} to {_as_yaml(option, high)}."
    return f" At least {_as_yaml(option, low)}." if low else ""


def _as_yaml(option: Field[Any], value: Any) -> str:
    """Return a value as a user would write it, with the largest unit that fits."""
    if isinstance(value, tuple):
        return f"[{', '.join(_as_yaml(option, item) for item in value)}]"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return f'"{value}"' if value.isdigit() else value
    kind = next((kind for kind in _UNITS if value and kind in str(option.type)), "")
    for unit, factor in _UNITS.get(kind, ()):
        if value % factor == 0:
            return f"{value / factor:g}{unit}"
    return f"{value:g}s" if kind == "Seconds" else f"{value:.12g}"


if __name__ == "__main__":
    PAGE.write_text(options_page(), encoding="utf-8")
