"""Extracts the code blocks of the manual, and runs them as printed."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import broker_ext

PAGES: Final = Path(broker_ext.__file__).parent / "docs"


def blocks(page: str, language: str) -> list[str]:
    text = (PAGES / f"{page}.md").read_text()
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def made_by(page: str, name: str) -> Any:
    """Run the first Python block of a page that mentions ``name``, and return that object."""
    text = next(text for text in blocks(page, "python") if name in text)
    defined: dict[str, Any] = {}
    exec(compile(text, f"{page}.md", "exec"), defined)  # noqa: S102 - it is ours
    return defined[name]


def sh(text: str, typed: str = "") -> None:
    """Run a shell block with the package's commands on PATH, and ``typed`` as its input."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["sh", "-ec", text],
        input=typed,
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
        start_new_session=True,  # without a terminal a password is read from stdin
    )
    assert done.returncode == 0, f"{text}\n{done.stdout}{done.stderr}"
