import asyncio

import pytest

from tests.support.mqtt import Hooks


@pytest.fixture
def answers(broker, monkeypatch):
    """What a topic plugin answers for each topic. It allows the other topics."""
    answers = {}

    async def may_receive(_, topic):
        await asyncio.sleep(0.005)
        if isinstance(answer := answers.get(topic, True), Exception):
            raise answer
        return answer

    monkeypatch.setattr(Hooks, "may_receive", may_receive)
    broker.slow = broker.core.router.checks_acl = True
    return answers
