"""The admin API of all shards: which function merges each operation, and the code that calls it."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from broker_ext.admin.all_shards import events, messages, outbox, overview, processes, sessions
from broker_ext.admin.all_shards.link import SocketLink
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import Operation, Unsigned
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.operations import OPERATIONS, Caller, Signatures, error, log_change
from broker_ext.admin.rekey import rekeying_operations
from storage.system.clock import Clock
from storage.system.timeline import Timeline

if TYPE_CHECKING:
    from broker_ext.admin.metrics import Scrapes

log = logging.getLogger("amqtt_durable.control")

Merge: TypeAlias = Callable[[ShardSet, Result], Awaitable[Any]]
"""Carries out an operation on the shards, with arguments that are checked. Raises
OperationRefused."""

MERGES: Final[dict[str, Merge]] = {
    "sessions": sessions.sessions,
    "session": sessions.session,
    "session_counts": sessions.session_counts,
    "problems": sessions.problems,
    "kick": sessions.kick,
    "assign": sessions.assign,
    "forget": sessions.forget,
    "events": events.events,
    "figures": overview.figures,
    "history": overview.history,
    "hour": overview.hour,
    "groups": overview.groups,
    "losses": overview.losses,
    "publish": messages.publish,
    "trace": messages.trace,
    "retained": partial(messages.on_any_shard, "retained"),
    "retained_delete": partial(messages.on_any_shard, "retained_delete"),
    "bridges": outbox.bridges,
    "outbox_backlog": outbox.outbox_backlog,
    "outbox_dead_letters": outbox.outbox_dead_letters,
    "outbox_show": partial(outbox.on_one_message, "outbox_show"),
    "outbox_reissue": partial(outbox.on_one_message, "outbox_reissue"),
    "outbox_drop": partial(outbox.on_one_message, "outbox_drop"),
    "outbox_purge": outbox.outbox_purge,
    "outbox_audit": outbox.outbox_audit,
    "shards": processes.shard_states,
    "shard_give_up": partial(messages.on_any_shard, "shard_give_up"),
    "cluster": processes.cluster,
    "cluster_move": processes.cluster_move,
    "rekey": partial(processes.rekey, "rekey"),
    "rekey_progress": partial(processes.rekey, "rekey_progress"),
}

TAKE_A_SHARD: Final = {
    "trace": "Only this shard is asked. An offset needs it.",
    "cluster": "Only the nodes of this shard are listed.",
    "cluster_move": "The shard whose sessions move. It is required.",
}
"""The operations that have the further argument ``shard``, and its description."""


def _with_shard(operation: Operation, description: str) -> Operation:
    """Return the signature of an operation with the argument ``shard``."""

    @wraps(operation)
    def extended(*args: Any, **kwargs: Any) -> Awaitable[Any]:
        return operation(*args, **kwargs)

    signature = inspect.signature(operation)
    shard = inspect.Parameter("shard", inspect.Parameter.KEYWORD_ONLY, default=None)
    extended.__signature__ = signature.replace(  # type: ignore[attr-defined]
        parameters=[*signature.parameters.values(), shard]
    )
    extended.__annotations__ = {**operation.__annotations__, "shard": Unsigned | None}
    extended.__doc__ = f"{inspect.getdoc(operation)}\n\nshard: {description}"
    return extended


class MergedOperations:
    """The ``AdminApi`` of all shards.

    links: Those of ``shards``.
    timeline: The shards have turned their times into dates, so this one changes nothing.
    """

    def __init__(self, shards: ShardSet, links: Sequence[SocketLink], clock: Clock) -> None:
        of_one = OPERATIONS | rekeying_operations(None)
        self.by_name: Mapping[str, Operation] = of_one | {
            name: _with_shard(of_one[name], text) for name, text in TAKE_A_SHARD.items()
        }
        self.clock = clock
        self._shards = shards
        self._links = links
        self._signatures = Signatures(self.by_name)

    @property
    def timeline(self) -> Timeline:
        return Timeline()

    def scrapes(self) -> Scrapes:
        from broker_ext.admin.all_shards.metrics import ShardScrapes  # noqa: PLC0415 - only a server needs it

        return ShardScrapes(self._shards, self._links)

    async def answer(self, name: str, body: bytes, caller: Caller) -> tuple[int, dict[str, Any]]:
        try:
            given = self._signatures.admit(name, body, caller)
        except OperationRefused as refusal:
            return error(refusal.code, str(refusal))
        status, answer = await self._carry_out(name, given)
        log_change(caller, name, given, status)
        return status, answer

    async def _carry_out(self, name: str, given: Result) -> tuple[int, dict[str, Any]]:
        try:
            return 200, {"result": await MERGES[name](self._shards, given)}
        except OperationRefused as refusal:
            return error(refusal.code, str(refusal))
        except Exception:
            log.exception("%s failed", name)
            return error(500, "it failed; the broker's log says why")
