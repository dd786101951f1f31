"""A new owner inherits looser retention options, so that a failover deletes no messages.

``take_over`` returns the new owner's effective settings, and the limits that the next owner
inherits.
"""

import asyncio

import pytest

from broker_ext import Position
from tests.broker_ext.access.deployment import deployed
from tests.broker_ext.cluster.steps import take_over

pytestmark = pytest.mark.thorough


def test_a_shorter_denial_grace_is_not_applied():
    _, limits = take_over("a", {"denial_grace": "7d"}, {})
    assert take_over("b", {}, limits)[0].denial_grace_s == 7 * 86_400


async def test_a_reader_resumes_on_an_owner_without_history_filters(tmp_path):
    kept = {"history_filters": ["s/#"], "retain_for": "7d"}
    async with deployed(data=tmp_path, **kept) as broker:
        await broker.plugin.context.broadcast_message("s/1", b"before", 1)
        position = Position(broker.core.history.generation, 0)
    settings, _ = take_over("b", {}, take_over("a", kept, {})[1])
    heir = {"history_filters": list(settings.history_filters), "retain_for": settings.retain_for_s}
    async with deployed(data=tmp_path, **heir) as broker, asyncio.timeout(5):
        await broker.plugin.context.broadcast_message("s/1", b"after", 1)
        async with broker.plugin.history.subscribe(["s/#"], resume=position) as messages:
            found = [(await anext(aiter(messages))).payload for _ in range(2)]
    assert found == [b"before", b"after"]


def test_history_filters_of_each_owner_hold_until_that_node_is_reconfigured():
    a, b = {"history_filters": ["a/#"]}, {"history_filters": ["b/#"]}
    _, limits = take_over("a", a, {})
    for node, options in (("b", b), ("c", {}), ("a", a), ("c", {})):
        settings, limits = take_over(node, options, limits, a=a, b=b)
        assert settings.history_filters == ("a/#", "b/#")
    assert take_over("c", {}, limits, a={})[0].history_filters == ("b/#",)
    assert take_over("c", {}, limits, b={})[0].history_filters == ("a/#",)


def test_filters_stay_off_while_those_of_an_earlier_owner_differ():
    a, b = ({"filters": {name: {"keep": "latest"}}} for name in ("a/#", "b/#"))
    _, limits = take_over("a", a, {})
    for node, options in (("b", b), ("a", a)):
        settings, limits = take_over(node, options, limits)
        assert not settings.filters
    assert take_over("a", a, limits, b=a)[0].filters


def test_limits_that_name_one_source_for_all_history_filters_are_read():
    before = {"history_filters": ('["a/#"]', "a")}
    assert take_over("b", {}, before)[0].history_filters == ("a/#",)
