"""The commands that reports and log lines print for an operator to copy."""

import re
import shlex
from typing import Final

COMMAND: Final = re.compile(r"""`(amqtt-durable (?:[^`'"]|'[^']*'|"'")+)`""")
"""Finds a result of ``command`` in a text. A quoted name may contain a backtick."""


def command_line(*words: str) -> str:
    """Return a command of `amqtt-durable`, quoted for a shell."""
    return shlex.join(["amqtt-durable", *words])


def command(*words: str) -> str:
    """Return a command as it stands within a sentence."""
    return f"`{command_line(*words)}`"
