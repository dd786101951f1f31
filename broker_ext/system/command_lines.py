"""The commands that reports and log lines print for an operator to copy."""

import re
import shlex
from pathlib import Path
from typing import Final

COMMAND: Final = re.compile(r"""`(amqtt-durable (?:[^`'"]|'[^']*'|"'")+)`""")
"""Finds a result of ``command`` in a text. A quoted name may contain a backtick."""
_NEEDS_NO_DATA: Final = re.compile(r"^amqtt-durable (docs|keygen|passwd|serve)\b| --data ")
"""The dashboard has the same rule (``admin/page/markup.js``)."""


def command_line(*words: str) -> str:
    """Return a command of `amqtt-durable`, quoted for a shell."""
    return shlex.join(["amqtt-durable", *words])


def command(*words: str) -> str:
    """Return a command as it stands within a sentence."""
    return f"`{command_line(*words)}`"


def located(text: str, data: Path) -> str:
    """Add a data directory to each command in a text that has to find the broker or its store."""
    option = shlex.join(["--data", str(data)])
    return COMMAND.sub(
        lambda found: found[0] if _NEEDS_NO_DATA.search(found[1]) else f"`{found[1]} {option}`",
        text,
    )
