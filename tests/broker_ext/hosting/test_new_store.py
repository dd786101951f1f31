"""A program says that it has created a store, which is the only sign of a wrong directory."""

import subprocess
import sys

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import BackgroundBroker


async def test_only_the_first_start_says_that_the_store_is_new(tmp_path, caplog):
    broker = DurableBroker(tmp_path / "data", bind="127.0.0.1:0")
    for _ in range(2):
        async with broker:
            assert caplog.text.count(f"created a new store in {tmp_path / 'data'};") == 1


def test_a_broker_for_tests_says_nothing(caplog):
    with BackgroundBroker():
        assert "new store" not in caplog.text


@pytest.mark.thorough
@pytest.mark.parametrize("start", ["run(asyncio.sleep(0))", "start_thread()"])
def test_a_program_without_logging_says_so(tmp_path, start):
    program = (
        f"import asyncio, broker_ext\nbroker_ext.DurableBroker('data', bind='127.0.0.1:0').{start}"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert f"created a new store in {tmp_path.resolve() / 'data'};" in ended.stderr
