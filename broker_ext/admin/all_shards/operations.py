"""The supervisor's admin API.

Each request is validated as on a single broker. The operation's merge function, which
``broker_ext.admin.catalog`` declares, then queries the shards and combines their results.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import wraps
from typing import TYPE_CHECKING, Any, NoReturn

from broker_ext.admin.all_shards.link import SocketLink
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import Operation, Unsigned
from broker_ext.admin.catalog import OPERATIONS
from broker_ext.admin.declaration import Declaration
from broker_ext.admin.errors import MAY_BE_DONE, OperationRefused, ShardUnanswered
from broker_ext.admin.operations import Caller, Signatures, error
from storage.system.clock import Clock
from storage.system.timeline import Timeline

if TYPE_CHECKING:
    from broker_ext.admin.health import Readiness
    from broker_ext.admin.metrics import Scrapes

log = logging.getLogger("amqtt_durable.control")


def _with_shard(operation: Operation, description: str) -> Operation:
    """Wrap an operation so that its signature and docstring include the argument ``shard``."""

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


async def merged(name: str, shards: ShardSet, given: Result) -> Any:
    """Carry out an operation on the shards, with checked arguments. Raises OperationRefused."""
    merge = OPERATIONS[name].merge
    assert merge is not None, "the others are not among OPERATIONS"
    return await merge(shards, given)


class MergedOperations:
    """The ``AdminApi`` of all shards.

    links: The link to each shard in ``shards``.
    restarts: Returns how often the supervisor has restarted each of its processes.
    timeline: Converts nothing, because the shards already report wall-clock times.
    """

    def __init__(
        self,
        shards: ShardSet,
        links: Sequence[SocketLink],
        clock: Clock,
        restarts: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        self.by_name: Mapping[str, Declaration] = {
            name: replace(one, run=_with_shard(one.run, one.shard)) if one.shard else one
            for name, one in OPERATIONS.items()
        }
        self.clock = clock
        self._shards = shards
        self._links = links
        self._restarts = restarts
        self._signatures = Signatures(self.by_name)

    @property
    def timeline(self) -> Timeline:
        return Timeline()

    def scrapes(self, _health: Readiness, /) -> Scrapes:
        from broker_ext.admin.all_shards.metrics import ShardScrapes  # noqa: PLC0415 - only a server needs it

        return ShardScrapes(self._shards, self._links, self._restarts)

    def watch(self, _body: bytes, _caller: Caller, /) -> NoReturn:
        raise OperationRefused(
            421,
            "with shards, watch one shard, which sees the messages of all: "
            "run `amqtt-durable subscribe FILTER --data DATA/shard-0`",
        )

    async def answer(self, name: str, body: bytes, caller: Caller) -> tuple[int, dict[str, Any]]:
        try:
            given = self._signatures.admit(name, body, caller)
        except OperationRefused as refusal:
            return error(refusal.code, str(refusal))
        status, answer = await self._carry_out(name, given)
        self._signatures.log_change(caller, name, given, status)
        self._signatures.redact(caller, name, answer)
        return status, answer

    async def _carry_out(self, name: str, given: Result) -> tuple[int, dict[str, Any]]:
        try:
            return 200, {"result": await merged(name, self._shards, given)}
        except OperationRefused as refusal:
            if isinstance(refusal, ShardUnanswered) and self.by_name[name].writes:
                return error(refusal.code, f"{refusal}; {MAY_BE_DONE}")
            return error(refusal.code, str(refusal))
        except Exception:
            log.exception("%s failed", name)
            return error(500, "it failed; the broker's log says why")
