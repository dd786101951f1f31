"""Publishes, shows and traces messages on a sharded broker.

Every shard reads all messages from the shared log and keeps all retained messages, so any shard can
handle most of these operations. But an offset is valid only in one shard's history.
"""

from http import HTTPStatus
from typing import Any, Final

from broker_ext.admin import responses
from broker_ext.admin.all_shards.paging import page_size
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.errors import OperationRefused, continuation_of
from broker_ext.admin.shards import check_shard
from broker_ext.admin.trace import joined

_NAME_THE_SHARD: Final = "each shard has its own offsets: name the shard, too"


async def on_any_shard(name: str, shards: ShardSet, given: Result) -> Any:
    """Carry out an operation that is the same on every shard."""
    return await shards.ask(await shards.any_up(), name, given)


async def publish(shards: ShardSet, given: Result) -> Result:
    """Publish through any shard."""
    shard = await shards.any_up()
    published: Result = await shards.ask(shard, "publish", given)
    return published | {"shard": shard}


async def message_show(shards: ShardSet, given: Result) -> Any:
    """Get a message from the history of the shard that the request names."""
    if (shard := given.get("shard")) is None:
        raise OperationRefused(400, _NAME_THE_SHARD)
    arguments = {key: value for key, value in given.items() if key != "shard"}
    return await shards.ask(shard, "message_show", arguments)


async def trace(shards: ShardSet, given: Result) -> Result:
    """Trace the newest message of a topic on each shard, or an offset on the named shard."""
    asked = range(shards.count)
    if (only := given.get("shard")) is not None:
        check_shard(only, shards.count)
        asked = range(only, only + 1)
    elif given.get("offset"):
        raise OperationRefused(400, _NAME_THE_SHARD)
    arguments = {key: value for key, value in given.items() if key != "shard"}
    found = await shards.gather("trace", dict.fromkeys(asked, arguments))
    traces: list[responses.Trace] = []
    for shard, result in found.results.items():
        if not isinstance(result, OperationRefused):
            for row in (result["message"], *result["subscribers"]):
                row["shard"] = shard
            traces.append(result)
        elif result.code != HTTPStatus.NOT_FOUND:
            raise result
    messages = [one["message"] for one in traces if one["message"]["offset"]]
    if not messages:
        found.require_all()  # a missing shard may have the message
        refusals = [one for one in found.results.values() if isinstance(one, OperationRefused)]
        if not traces or any(map(continuation_of, refusals)):
            raise max(refusals, key=continuation_of)
        messages = [{"offset": 0, "topic": given["topic"]}]  # every shard has the retained message
    newest = max(messages, key=lambda message: message.get("stored_ms", 0))
    merged = {**joined(traces, newest, page_size(given)), "messages": messages}
    for one in traces:
        if "retained" in one:
            merged["retained"] = one["retained"]
    return found.marked(merged)
