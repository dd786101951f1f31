"""mypy knows that a handler's function takes a list with ``batch``, and a message without."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.campaign, pytest.mark.nightly]

ROOT = Path(__file__).parents[3]
IMPORTS = """
from broker_ext import DurableBroker, DurableSessionPlugin, InlineMessage
from broker_ext.testing import BackgroundBroker
"""
DECLARATIONS = """
def declare_on_{owner}(owner: {owner}) -> None:
    @owner.handler("a", "s/#", retry=[5])
    async def one(message: InlineMessage) -> None: ...

    @owner.handler("b", "s/#", batch=500, wait_on=OSError)
    def many(messages: list[InlineMessage]) -> None: ...

    @owner.handler("c", "s/#")  # wrong
    async def many_without_batch(messages: list[InlineMessage]) -> None: ...

    @owner.handler("d", "s/#", batch=500)  # wrong
    def one_with_batch(message: InlineMessage) -> None: ...
"""


def test_mypy_refuses_only_the_wrong_type_of_argument(tmp_path):
    pytest.importorskip("mypy", reason="mypy belongs to the extra `lint`")
    owners = "DurableBroker", "DurableSessionPlugin", "BackgroundBroker"
    program = IMPORTS + "".join(DECLARATIONS.format(owner=owner) for owner in owners)
    file = tmp_path / "program.py"
    file.write_text(program)
    check = [sys.executable, "-m", "mypy", "--follow-imports=silent", file]
    found = subprocess.run(check, cwd=ROOT, capture_output=True, text=True, check=False)
    refused = re.findall(r"program\.py:(\d+): error: .*\[type-var\]", found.stdout)
    wrong = [at for at, line in enumerate(program.splitlines(), 1) if line.endswith("# wrong")]
    assert list(map(int, refused)) == wrong, found.stdout + found.stderr
    assert found.stdout.count(": error: ") == len(wrong), found.stdout
