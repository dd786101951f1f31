"""The report of messages that came before a program's first start prints only cures that work."""

import asyncio
import shlex

import pytest
from typer.testing import CliRunner

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.cli import app
from broker_ext.system.command_lines import COMMAND

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.mark.parametrize(
    ("filters", "cures", "replayed"),
    [
        (["kept/#"], ["replay"], ["kept/1"]),
        (["other/#"], ["problems"], []),
        (["kept/2", "other/#"], ["problems"], []),
        (["kept/#", "other/#"], ["replay", "problems"], ["kept/1"]),
        (["device/#"], ["replay", "problems"], ["device/1"]),
    ],
)
async def test_the_first_command_of_each_report_leads_to_its_end(
    tmp_path, filters, cures, replayed
):
    data, got, followed = tmp_path / "data", [], []
    options = {"bind": "127.0.0.1:0", "retain_for": "1h", "history_filters": ["kept/#"]}
    program = DurableBroker(data, attach=True)
    program.handler("app", *filters)(lambda message: got.append(message.topic))
    async with DurableBroker(data, **options) as server, server.subscribe("queue", "device/#"):
        for topic in ("kept/1", "other/1", "device/1"):
            await server.publish(topic, "early")
        async with program:
            for _ in cures:
                (problem,) = (await asyncio.to_thread(call, data, "problems"))["problems"]
                words = shlex.split(COMMAND.findall(problem["text"])[0])[1:]
                done = await asyncio.to_thread(CliRunner().invoke, app, [*words, f"--data={data}"])
                assert done.exit_code == 0, done.output
                followed.append(words[0])
            assert not (await asyncio.to_thread(call, data, "problems"))["problems"]
    assert (followed, got) == (cures, replayed)
