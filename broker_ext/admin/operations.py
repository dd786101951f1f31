"""The table of the admin API's operations, and the code that calls them.

The control socket and the admin listener share this table, so an operation is the same on both.
The command of an operation is in the module of the same name in ``broker_ext.cli``.

Rule 1. Arguments are checked against the signature of the operation before it is called.
Rule 2. A response never quotes the text of an exception (P13).
Rule 3. Each call that changes something leaves a line in the log: who asked, for what, with what
        outcome.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import msgspec

from broker_ext.admin import cluster, losses, outbox, overview, sessions, shards
from broker_ext.admin.arguments import Operation, arguments_type, read_arguments
from broker_ext.admin.bridges import bridges
from broker_ext.admin.dates import with_dates
from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.forwarding import ForwardedCall, Response, answer_forwarded, forward
from broker_ext.admin.problems import problems
from broker_ext.admin.publish import publish
from broker_ext.admin.session_scan import session_counts
from broker_ext.admin.trace import trace
from broker_ext.broker import Broker
from broker_ext.metrics.nodes import Cluster, OwnerUnreachable, owner_of
from storage.api.errors import StoreError, StoreUnavailable
from storage.system.clock import Clock
from storage.system.timeline import Timeline

if TYPE_CHECKING:
    from broker_ext.admin.metrics import Scrapes

OPERATIONS: Final[dict[str, Operation]] = {
    "sessions": sessions.sessions,
    "session": sessions.session,
    "session_counts": session_counts,
    "problems": problems,
    "publish": publish,
    "losses": losses.losses,
    "trace": trace,
    "events": overview.events,
    "figures": overview.figures,
    "history": overview.history,
    "hour": overview.hour,
    "groups": overview.groups,
    "bridges": bridges,
    "cluster": cluster.cluster,
    "cluster_move": cluster.cluster_move,
    "shards": shards.shards,
    "shard_give_up": shards.shard_give_up,
    "kick": sessions.kick,
    "retained": overview.retained,
    "retained_delete": overview.retained_delete,
    "assign": sessions.assign,
    "forget": sessions.forget,
    "outbox_backlog": outbox.outbox_backlog,
    "outbox_dead_letters": outbox.outbox_dead_letters,
    "outbox_show": outbox.outbox_show,
    "outbox_reissue": outbox.outbox_reissue,
    "outbox_drop": outbox.outbox_drop,
    "outbox_purge": outbox.outbox_purge,
    "outbox_audit": outbox.outbox_audit,
}
"""``broker_ext.admin.rekey`` adds the operations that need the encryption keys."""

ON_SHARD: Final[dict[str, Operation]] = {"placed_sessions": sessions.placed_sessions}
"""Operations that only a shard has, for ``broker_ext.admin.all_shards``."""

WRITES: Final = frozenset(
    {
        "kick",
        "publish",
        "assign",
        "forget",
        "retained_delete",
        "cluster_move",
        "shard_give_up",
        "rekey",
        "outbox_reissue",
        "outbox_drop",
        "outbox_purge",
    }
)
"""Operations that change something. All others only read."""

ON_STANDBY: Final = frozenset({"cluster", "cluster_move", "events", "rekey", "rekey_progress"})
"""Operations of a node that does not own the sessions. All others are for the owner."""
NOT_FORWARDED: Final = ON_STANDBY - {"events"}
"""The standby of a shard passes all other operations on. The events of clients are the owner's."""

log = logging.getLogger("amqtt_durable.control")

LOGGED_MAX: Final = 300
"""The most characters of a call's arguments that are logged."""
NEVER_LOGGED: Final = frozenset({"payload", "correlation_data", "user_properties"})
"""Arguments that hold the content of a message (P13)."""


class Caller(NamedTuple):
    """The sender of a request.

    name: The log calls the sender this.
    may_write: Whether the sender may change something, and read payloads.
    """

    name: str
    may_write: bool


class AdminApi(Protocol):
    """What a server needs of one broker, or of all shards.

    by_name: The operations. Their signatures are the schema.
    """

    by_name: Mapping[str, Operation]
    clock: Clock

    @property
    def timeline(self) -> Timeline:
        """Gives the dates of the clock's times."""
        ...

    async def answer(self, name: str, body: bytes, caller: Caller) -> tuple[int, dict[str, Any]]:
        """Carry out one operation.

        body: The arguments as a JSON object. The body may be empty.
        Returns the HTTP status, and ``{"result": ...}`` or ``{"error": {"code", "message"}}``.
        """
        ...

    def scrapes(self) -> Scrapes:
        """Make what answers Prometheus, for one server."""
        ...


class Signatures:
    """The arguments that some operations take."""

    def __init__(self, by_name: Mapping[str, Operation]) -> None:
        self._arguments = {name: arguments_type(one) for name, one in by_name.items()}

    def admit(self, name: str, body: bytes, caller: Caller) -> dict[str, Any]:
        """Return the arguments of a call that may be carried out. Raises OperationRefused."""
        if name not in self._arguments:
            raise OperationRefused(404, f"there is no operation {name[:100]!r}")
        given = read_arguments(self._arguments[name], body)
        if not caller.may_write and (name in WRITES or given.get("payload")):
            raise OperationRefused(401, "the admin token is required")
        return given


def log_change(caller: Caller, name: str, given: Mapping[str, Any], status: int) -> None:
    """Log a call if its operation changes something (rule 3)."""
    if name in WRITES:
        logged = (item for item in given.items() if item[0] not in NEVER_LOGGED)
        arguments = " ".join(f"{key}={value!r}" for key, value in logged)[:LOGGED_MAX]
        log.info("%s asked for %s %s: %d", caller.name, name, arguments, status)


class Operations:
    """The ``AdminApi`` of one broker."""

    def __init__(self, broker: Broker, by_name: Mapping[str, Operation]) -> None:
        self.by_name = by_name if broker.settings.shards is None else {**by_name, **ON_SHARD}
        self.broker = broker
        self.clock = broker.clock
        self._signatures = Signatures(self.by_name)
        self._nodes_of_shard = None if broker.settings.shards is None else broker.cluster
        if self._nodes_of_shard is not None:
            self._nodes_of_shard.answerer = partial(answer_forwarded, self._answer_standby)

    @property
    def timeline(self) -> Timeline:
        return self.broker.timeline

    def scrapes(self) -> Scrapes:
        from broker_ext.admin.metrics import BrokerScrapes  # noqa: PLC0415 - only a server needs it

        return BrokerScrapes(self.broker)

    async def answer(self, name: str, body: bytes, caller: Caller) -> tuple[int, dict[str, Any]]:
        is_for_owner = name in self.by_name and name not in NOT_FORWARDED
        if self._nodes_of_shard is not None and is_for_owner and not self.broker.is_loaded:
            return await _ask_owner(self._nodes_of_shard, name, body, caller)
        return await self._answer_here(name, body, caller)

    async def _answer_standby(self, call: ForwardedCall) -> Response:
        caller = Caller(f"node {call.node}", call.may_write)
        return await self._answer_here(call.name, call.body, caller)

    async def _answer_here(self, name: str, body: bytes, caller: Caller) -> Response:
        if not self.broker.is_loaded and name in self.by_name and name not in ON_STANDBY:
            return error(421, _where_to_ask(self.broker))
        try:
            given = self._signatures.admit(name, body, caller)
        except OperationRefused as refusal:
            return error(refusal.code, str(refusal))
        status, answer = await self._carry_out(name, self.by_name[name], given)
        log_change(caller, name, given, status)
        return status, answer

    async def _carry_out(
        self, name: str, operation: Operation, given: Mapping[str, Any]
    ) -> tuple[int, dict[str, Any]]:
        try:
            result = msgspec.to_builtins(await operation(self.broker, **given))
            return 200, {"result": with_dates(result, self.broker.timeline)}
        except OperationRefused as refusal:
            return error(refusal.code, str(refusal))
        except StoreUnavailable:
            return error(503, "the store does not answer; try again")
        except StoreError as refusal:
            log.warning("%s was refused: %s", name, refusal)
            return error(refusal.code, "the store refused it; the broker's log says why")
        except Exception:
            log.exception("%s failed", name)
            return error(500, "it failed; the broker's log says why")


async def _ask_owner(nodes: Cluster, name: str, body: bytes, caller: Caller) -> Response:
    """Pass a call on to the owner of a shard."""
    owner = owner_of(nodes.nodes())
    if owner in {"", nodes.name}:
        return error(421, "no node owns the sessions now; try again")
    try:
        return await forward(nodes, ForwardedCall(name, body, nodes.name, caller.may_write))
    except OwnerUnreachable as failure:
        if failure.was_asked and name in WRITES:
            return error(503, f"node {owner} has not answered, but may have carried it out")
        return error(421, f"node {owner} owns the sessions, and does not answer this node")


def _where_to_ask(standby: Broker) -> str:
    """Return the message with which a standby refers a caller to the owner."""
    assert standby.cluster is not None, "a broker that is alone answers when it has loaded"
    owner = owner_of(standby.cluster.nodes())
    if owner and owner != standby.cluster.name:
        return f"this node is a standby: ask node {owner}, which owns the sessions"
    return "no node owns the sessions now; try again"


def error(code: int, message: str) -> tuple[int, dict[str, Any]]:
    """Return the status and the body of a response that refuses a call."""
    return code, {"error": {"code": code, "message": message}}
