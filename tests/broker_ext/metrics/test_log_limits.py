"""Clients can neither forge log lines nor flood the log."""

import logging
from pathlib import Path
from typing import Any

import pytest
from amqtt.plugins.base import BaseTopicPlugin

from broker_ext.metrics import log_limits
from broker_ext.metrics.log_limits import LINES_MAX, LogLines
from broker_ext.wire import Puback
from tests.support.amqtt_broker import ANONYMOUS, running

FORGED = "2026-11-30 08:00:00 ERROR forged"


class Refusing(BaseTopicPlugin):
    """A topic plugin that denies everything, and logs the client id and the topic."""

    async def topic_filtering(
        self, *, session: Any = None, topic: str | None = None, action: Any = None
    ) -> bool:
        self.context.logger.info("refused: %s wants to %s %s", session.client_id, action, topic)
        return False


def written(records: list[logging.LogRecord]) -> list[str]:
    """The lines as a handler writes them."""
    formatter = logging.Formatter("%(message)s")
    return [line for record in records for line in formatter.format(record).splitlines()]


async def test_a_line_break_in_a_client_id_or_topic_cannot_forge_a_log_line(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    plugins = {
        **ANONYMOUS,
        "tests.broker_ext.metrics.test_log_limits.Refusing": {},
        "amqtt.plugins.logging_amqtt.PacketLoggerPlugin": {},
    }
    async with running(tmp_path, plugins=plugins) as broker:
        client = await broker.connect(f"c\n{FORGED}".encode())
        client.publish(f"t\r\n{FORGED}".encode())
        await client.next(Puback)
        await client.disconnect()
    lines = written(caplog.records)
    assert sum(FORGED in line for line in lines) > 2
    assert not [line for line in lines if line.startswith(FORGED)]


def test_traceback_lines_are_indented_to_prevent_forged_log_lines(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = logging.getLogger("tests.log_lines")
    log.addFilter(LogLines())
    log.error("a plugin failed", exc_info=ValueError("x\n" + FORGED))
    lines = written(caplog.records)
    assert f"  {FORGED}" in lines
    assert FORGED not in lines


@pytest.mark.thorough
async def test_malformed_packets_are_logged_up_to_a_limit(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(log_limits, "PERIOD_S", 1e9)  # no minute ends meanwhile
    caplog.set_level(logging.INFO)
    async with running(tmp_path) as broker:
        for _ in range(LINES_MAX + 50):
            client = await broker.dial()
            client.send_bytes(b"\x00\x00")
            await client.closed()
        assert broker.core.metrics.malformed == LINES_MAX + 50
    lines = [line for line in written(caplog.records) if "no CONNECT" in line]
    assert len(lines) == LINES_MAX


def test_the_limit_is_per_minute_and_call_site_and_exempts_debug() -> None:
    lines = LogLines(lines_max=3)

    def passes(at_s: float, line: int = 1, level: int = logging.INFO) -> bool:
        record = logging.LogRecord("log", level, "file.py", line, "%s left", ("c",), None)
        record.created = at_s
        passed = lines.filter(record)
        last = record.getMessage().endswith("(more like this are left out for a minute)")
        assert last == (passed and line == 1 and at_s % 60 == 2)
        return passed

    assert [passes(at_s) for at_s in range(5)] == [True, True, True, False, False]
    assert passes(3, line=2)
    assert passes(3, level=logging.DEBUG)
    assert [passes(60.0 + at_s) for at_s in range(4)] == [True, True, True, False]
