"""What is declared of an admin operation. ``broker_ext.admin.catalog`` has the declarations."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NamedTuple, TypeAlias

from broker_ext.access.expiry import Validities
from broker_ext.admin.all_shards.shard_set import Result, ShardSet
from broker_ext.admin.arguments import Operation
from broker_ext.admin.rekey import Rekeying
from broker_ext.admin.users import UserFiles
from broker_ext.broker import Broker

Merge: TypeAlias = Callable[[ShardSet, Result], Awaitable[Any]]
"""Carries out an operation on the shards, with arguments that are checked. Raises
OperationRefused."""


class OperationContext(NamedTuple):
    """What operations work on.

    started_s: When the broker began to answer operators, on the monotonic clock.
    rekeying: None = the store is not encrypted.
    reload_files: Reloads, and returns what is wrong with each invalid file. None = no files.
    describe_denied: Returns lines that name the denied users.
    validities: Tells when the certificates and CRLs of the listeners expire.
    """

    broker: Broker
    started_s: float
    rekeying: Rekeying | None = None
    users: UserFiles = UserFiles()
    reload_files: Callable[[], Awaitable[list[str]]] | None = None
    describe_denied: Callable[[], list[str]] = list
    validities: Validities = list


class AnsweredBy(Enum):
    """Which node of a cluster answers an operation.

    OWNER: A standby refers the caller to the owner. That of a shard passes the call on.
    OWNER_OF_SHARD: A standby answers for itself. That of a shard passes the call on.
    EACH_NODE: A standby answers for itself.
    """

    OWNER = auto()
    OWNER_OF_SHARD = auto()
    EACH_NODE = auto()


@dataclass(frozen=True, slots=True)
class Declaration:
    """One operation.

    run: Carries it out on one broker. Its annotations are the schema.
    merge: Carries it out on all shards. None = only a shard has it, for its supervisor.
    writes: It changes something, so it needs the token, and each call is logged.
    is_private: It changes nothing, but needs the token.
    redact: Removes from a result what only a caller with the token may see.
    works_on: Picks the first argument of ``run``.
    shard: With shards it has the further argument ``shard``, which this text describes.
    """

    run: Operation
    merge: Merge | None
    writes: bool = False
    is_private: bool = False
    redact: Callable[[Any], None] | None = None
    answered_by: AnsweredBy = AnsweredBy.OWNER
    works_on: Callable[[OperationContext], object] = lambda parts: parts.broker
    shard: str = ""

    @property
    def needs_token(self) -> bool:
        return self.writes or self.is_private
