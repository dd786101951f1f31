"""Finds the backlogs that shared subscriptions lose with their last persistent member."""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from broker_ext.admin import responses
from broker_ext.admin.arguments import name_of
from broker_ext.history.followers import records_of
from broker_ext.metrics.events import text_of
from broker_ext.sessions.groups.groups import name_in
from storage.api import GROUP, Store
from storage.api.errors import RecordDamaged
from storage.system.clock import Clock
from storage.topics.filters import is_shared


class GroupSource(Protocol):
    """A running broker, or a store that the command line has opened."""

    store: Store
    clock: Clock

    @property
    def shared_counts(self) -> Mapping[bytes, int]:
        """The number of persistent members of each shared subscription."""
        ...


async def groups_left_by(
    source: GroupSource, client_ids: Iterable[bytes]
) -> list[responses.LeftGroup]:
    """Describe the groups that have some of these sessions as persistent members."""
    leaving: Counter[str] = Counter()
    for client_id in client_ids if source.shared_counts else ():
        with suppress(RecordDamaged):  # a damaged session can still be deleted
            if (snapshot := await source.store.snapshot(client_id)) is not None:
                filters = (one.filter for one in snapshot.subscriptions if one.qos)
                leaving.update(map(text_of, filter(is_shared, filters)))
    rows = await group_backlogs(source, names=tuple(sorted(leaving))) if leaving else []
    return [{**row, "forgotten_members": leaving[row["name"]]} for row in rows]


async def group_backlogs(
    source: GroupSource, *, names: tuple[str, ...] = ()
) -> list[responses.GroupBacklog]:
    """Count the backlogs and the persistent members that one shard has of these groups."""
    backlogs = dict.fromkeys(map(name_of, names), 0)
    async for record in records_of(source.store, GROUP):
        with suppress(RecordDamaged):  # the command `check` reports the damage
            snapshot = await source.store.snapshot(record.client_id)
            if snapshot is not None and (name := name_in(snapshot)) in backlogs:
                owed = await source.store.backlog(record.client_id, source.clock.now_ms())
                backlogs[name] += owed.messages
    members = source.shared_counts
    return [
        {"name": text_of(name), "backlog": backlog, "durable_members": members.get(name, 0)}
        for name, backlog in backlogs.items()
    ]
