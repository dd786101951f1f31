"""The operation ``reload``, which does what SIGHUP does. Windows has no such signal."""

from __future__ import annotations

from typing import NoReturn

from broker_ext.admin import responses
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.declaration import OperationContext
from broker_ext.admin.errors import OperationRefused


async def reload(parts: OperationContext) -> responses.Reloaded:
    """Read passwords, ACLs, certificates and other secrets again, as SIGHUP does."""
    failures = await parts.reload_files() if parts.reload_files else []
    return responses.Reloaded(failures=failures, denied=parts.describe_denied())


async def refuse_reload(_shards: ShardSet, _given: Result) -> NoReturn:
    """Refuse to reload the shards, because the supervisor would keep its old admin token."""
    raise OperationRefused(409, "to reload shards, send SIGHUP to the supervisor")
