"""`outbox reissue` and `outbox drop` select dead letters by a search. A reissue has a result."""

import pytest

from broker_ext.cli import reissuing
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.sinks import steps
from tests.broker_ext.sinks.receiver import Answer
from tests.broker_ext.sinks.webhooks import with_endpoint
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.unix_socket]

REASONS = b"unknown customer", b"bad date", b"unknown customer"


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr(reissuing, "PAUSES_S", [0.02] * 1000)
    answers = [Answer(422, body=reason) for reason in REASONS]
    async with with_endpoint(*answers, workers=1) as (broker, endpoint):
        await steps.publish(broker, b"1", b"2", b"3")
        await until(lambda: steps.sink(broker).metrics.dead == 3)
        async with controlled(broker, tmp_path):
            yield broker, endpoint


async def payloads(broker):
    return [one.message.payload for one in await steps.dead_letters(broker)]


@pytest.mark.parametrize(
    ("verb", "last_line"), [("reissue", "2 delivered"), ("drop", "message 3 is deleted")]
)
async def test_a_search_of_the_reason_selects_the_letters(verb, last_line, site, tmp_path):
    done = await command(tmp_path, "outbox", verb, "--all", "alerts", "--search", "Unknown cus")
    assert (done.exit_code, done.output.splitlines()[-1]) == (0, last_line)
    assert await payloads(site[0]) == [b"2"]


async def test_a_single_reissue_says_that_it_has_failed_again(site, tmp_path):
    site[1].answers.append(Answer(422))
    done = await command(tmp_path, "outbox", "reissue", "1")
    assert done.output == "message 1 is reissued as 4\n1 failed again\n"


@pytest.mark.parametrize("words", [["--all", "alerts", "--search", " "], ["1", "--search", "bad"]])
async def test_a_search_without_a_text_or_a_queue_deletes_nothing(words, site, tmp_path):
    assert (await command(tmp_path, "outbox", "drop", *words)).exit_code == 2
    assert len(await payloads(site[0])) == 3
