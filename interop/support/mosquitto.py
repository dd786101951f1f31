"""Runs Mosquitto and its clients with the manual's recipes."""

import re
import shutil
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.manual import PAGES
from tests.support.ports import is_listening
from tests.support.waiting import TIMEOUT_S, wait_until

MOSQUITTO = shutil.which("mosquitto")
needs_mosquitto = pytest.mark.skipif(
    MOSQUITTO is None or shutil.which("mosquitto_sub") is None,
    reason="mosquitto and mosquitto-clients are not installed",
)


def printed(heading: str, language: str, ours: int, theirs: int) -> str:
    """The block of a section, with the ports of this test."""
    pages = (PAGES / "bridges.md").read_text() + (PAGES / "mosquitto.md").read_text()
    text = pages.partition(f"## {heading}")[2].partition("\n## ")[0]
    (block,) = re.findall(rf"^ *```{language}\n(.*?)^ *```$", text, re.DOTALL | re.MULTILINE)
    ports = {"1884": str(ours), "1883": str(theirs)}
    return re.sub(r"188[34]", lambda found: ports[found[0]], textwrap.dedent(block))


@contextmanager
def mosquitto(port: int, bridge: str = "") -> Iterator[None]:
    """Run Mosquitto, with persistence in the current directory."""
    Path("mosquitto.conf").write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nuser root\n"
        f"persistence true\npersistence_location {Path.cwd()}/\n{bridge}"
    )
    assert MOSQUITTO is not None
    process = subprocess.Popen([MOSQUITTO, "-c", "mosquitto.conf"], stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: is_listening(port))
        yield
    finally:
        process.terminate()
        process.wait()


def subscribe(one: Any, topic_filter: str) -> None:
    one.subscribe(topic_filter, qos=1)
    while one.codes.get(timeout=TIMEOUT_S) != 1:  # skip the CONNACK's reason code
        pass
