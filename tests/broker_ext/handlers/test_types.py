"""mypy and pyright know what a handler's function takes, and the type of ``message.data``."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.campaign, pytest.mark.nightly]

ROOT = Path(__file__).parents[3]
COMMON = """
from collections.abc import Sequence
from dataclasses import dataclass
from typing import assert_type

from broker_ext import DurableBroker, DurableSessionPlugin, InlineMessage
from broker_ext.testing import BackgroundBroker

@dataclass
class Reading:
    celsius: float

def unpack(payload: bytes) -> Reading:
    return Reading(len(payload))

async def subscribe(owner: DurableBroker | DurableSessionPlugin) -> None:
    async for message in owner.subscribe("a", "s/{room}", payload=Reading | None):
        assert_type(message.data, Reading | None)
        assert_type(message.params["room"], str)
    assert_type((await owner.subscribe("b", "s", payload=unpack).batch(9, 1))[0].data, Reading)
    assert_type((await anext(owner.subscribe("c", "s", payload=list[int]))).data, list[int])
    assert_type((await anext(owner.subscribe("d", "s"))).data, bytes)
"""
DECLARATIONS = """
async def declare_on_{owner}(owner: {owner}, given: InlineMessage[Reading]) -> None:
    @owner.handler("a", "s/#", retry=[5])
    async def one(message: InlineMessage) -> None: ...

    @owner.handler("b", "s/#", batch=500, wait_on=OSError)
    def many(messages: list[InlineMessage]) -> None: ...

    @owner.handler("c", "s/#", payload=Reading, retry=[5])
    async def typed(message: InlineMessage[Reading], unit: str = "C") -> None:
        assert_type(message.data.celsius, float)

    await typed(given, unit="F")

    @owner.handler("d", "s/#", payload=Reading)
    def plain_annotation(message: InlineMessage) -> None: ...

    @owner.handler("e", "s/#", payload=Reading | None, batch=500)
    def typed_many(messages: Sequence[InlineMessage[Reading | None]]) -> None: ...

    @owner.handler("f", "s/#", payload=unpack, batch=500)
    def decoded_many(messages: list[InlineMessage[Reading]]) -> None: ...

    @owner.handler("o", "s/#", payload=Reading)
    def wider(message: InlineMessage[Reading | None]) -> None: ...

    @owner.handler("g", "s/#", payload=str)
    def text(message: InlineMessage[str]) -> None: ...

    @owner.handler("h", "s/#")  # wrong
    async def many_without_batch(messages: list[InlineMessage]) -> None: ...

    @owner.handler("i", "s/#", batch=500)  # wrong
    def one_with_batch(message: InlineMessage) -> None: ...

    @owner.handler("j", "s/#")  # wrong
    def without_payload(message: InlineMessage[Reading]) -> None: ...

    @owner.handler("k", "s/#", payload=Reading)  # wrong
    def other_type(message: InlineMessage[float]) -> None: ...

    @owner.handler("l", "s/#", payload=Reading | None)  # wrong
    def without_none(message: InlineMessage[Reading]) -> None: ...

    @owner.handler("m", "s/#", payload=unpack)  # wrong
    def other_than_decoded(message: InlineMessage[str]) -> None: ...

    @owner.handler("n", "s/#", payload=Reading, batch=500)  # wrong
    def other_type_in_list(messages: list[InlineMessage[str]]) -> None: ...
"""
OPTIONS = {"mypy": ["--follow-imports=silent"], "pyright": ["--pythonpath", sys.executable]}


@pytest.mark.parametrize("checker", OPTIONS)
def test_a_checker_refuses_only_the_wrong_type_of_argument(tmp_path, checker):
    pytest.importorskip(checker, reason=f"{checker} belongs to the extra `lint`")
    owners = "DurableBroker", "DurableSessionPlugin", "BackgroundBroker"
    program = COMMON + "".join(DECLARATIONS.format(owner=owner) for owner in owners)
    file = tmp_path / "program.py"
    file.write_text(program)
    check = [sys.executable, "-m", checker, *OPTIONS[checker], file]
    found = subprocess.run(check, cwd=ROOT, capture_output=True, text=True, check=False)
    refused = re.findall(r"program\.py:(\d+):(?:\d+ -)? error: ", found.stdout)
    wrong = [at for at, line in enumerate(program.splitlines(), 1) if line.endswith("# wrong")]
    assert list(map(int, refused)) == wrong, found.stdout + found.stderr
