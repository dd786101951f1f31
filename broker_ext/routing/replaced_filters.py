"""Reports a sink or bridge that misses messages because its new filter may be mistyped.

The store remembers the filters of each sink, and of each bridge. After an
edit, a filter is *replaced* if no configured filter covers it. A new filter is *unmatched* if no
earlier filter covers it, until it matches a message. So a filter that is only added, removed,
narrowed or widened causes no report.

While there are filters of both kinds, a message that matches only a replaced filter is a problem.
The problem ends when each new filter has matched, or with another edit. A restart does not end it,
and a second mistake is still compared with the filter that worked.

The messages of a replaced inbound pattern stay at the remote broker, so a mistake looks the same as
rare traffic. Such an edit is listed from the start, as a problem that causes no health warning.

The router shows each topic here when it first looks up the topic, so a message costs nothing.
A bridge shows its inbound messages only while one of these edits is open.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Final, NamedTuple

from broker_ext.config.bridges import BRIDGE_PREFIX, REMOTE
from broker_ext.config.settings import Settings
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problems import ClientProblems
from broker_ext.routing.router import Router
from storage.api import SINK_PREFIX, Store
from storage.api.errors import RecordDamaged
from storage.api.states import StateKind
from storage.commit.policy import Wait
from storage.topics.filters import covers, matches, unshared

log = logging.getLogger("amqtt_durable.router")

INBOUND: Final = " (inbound)"


class FilterEdit(NamedTuple):
    """The configured filters of one sink or bridge, and what is still open of their last edits."""

    filters: tuple[bytes, ...]
    replaced: tuple[bytes, ...] = ()
    unmatched: tuple[bytes, ...] = ()

    def edited(self, filters: tuple[bytes, ...]) -> FilterEdit:
        """Return the state after a start with these filters."""
        proven = [*(one for one in self.filters if one not in self.unmatched), *self.replaced]
        return _edit(filters, _uncovered(proven, filters), _uncovered(filters, proven))

    def matched(self, topic: bytes) -> FilterEdit:
        """Return the state after a message."""
        unmatched = tuple(one for one in self.unmatched if not matches(one, topic))
        return _edit(self.filters, self.replaced, unmatched)

    def misses(self, topic: bytes) -> bool:
        """Return whether a topic matches only replaced filters."""
        was_wanted = any(matches(one, topic) for one in self.replaced)
        return was_wanted and not any(matches(one, topic) for one in self.filters)


def _edit(
    filters: tuple[bytes, ...], replaced: tuple[bytes, ...], unmatched: tuple[bytes, ...]
) -> FilterEdit:
    is_open = replaced and unmatched
    return FilterEdit(filters, replaced, unmatched) if is_open else FilterEdit(filters)


def _uncovered(filters: Iterable[bytes], others: Sequence[bytes]) -> tuple[bytes, ...]:
    return tuple(one for one in filters if not any(covers(other, one) for other in others))


FILTER_EDITS: Final = StateKind[dict[str, FilterEdit]](b"\x00filter-edits", dict[str, FilterEdit])
"""By the name in ``problems``, such as ``$sink/alerts``."""


def _configured(settings: Settings) -> Iterator[tuple[str, tuple[bytes, ...]]]:
    for sink in settings.sinks:
        yield f"$sink/{sink.name}", tuple(map(str.encode, sink.filters))
    for bridge in settings.bridges:
        yield f"$bridge/{bridge.name}", tuple(bridge.local_filters())
        yield f"$bridge/{bridge.name}{INBOUND}", tuple(map(unshared, bridge.remote_filters()))


async def _recorded(store: Store, name: str) -> tuple[bytes, ...] | None:
    """Return the filters in the record of a sink or bridge, or None if there is no record.

    After an upgrade or a removal, only the record tells which filters the last run had.
    """
    kind, _, own = name.removesuffix(INBOUND).partition("/")
    prefix = SINK_PREFIX if kind == "$sink" else BRIDGE_PREFIX
    with suppress(RecordDamaged):  # `check` reports the damage
        if (snapshot := await store.snapshot(prefix + own.encode())) is not None:
            filters = [one.filter for one in snapshot.subscriptions]
            if not name.endswith(INBOUND):
                return tuple(one for one in filters if not one.startswith(REMOTE))
            remote = (one.removeprefix(REMOTE) for one in filters if one.startswith(REMOTE))
            return tuple(unshared(bytes.fromhex(one.decode())) for one in remote)
    return None


def _names(filters: Iterable[bytes]) -> list[str]:
    return [one.decode() for one in filters]


class ReplacedFilters:
    """Watches the edited filters of all sinks and bridges."""

    def __init__(self, router: Router, problems: ClientProblems) -> None:
        self._router = router
        self._problems = problems
        self._edits: dict[str, FilterEdit] = {}

    async def start(
        self, settings: Settings, moves: Mapping[str, Iterable[tuple[str, str]]]
    ) -> None:
        """Compare the filters with those of the last start. Raises StoreError.

        moves: the renames of this start in their order, under "sink" and "bridge".
        """
        if settings.is_further_shard:
            return
        store = self._router.committer.store
        stored = await FILTER_EDITS.read(store) or {}
        renamed = dict(stored)
        for kind, names in moves.items():
            for (old, new), way in product(names, ("", INBOUND)):
                if moved := renamed.pop(f"${kind}/{old}{way}", None):
                    renamed[f"${kind}/{new}{way}"] = moved
        for name, filters in _configured(settings):
            before = renamed.get(name) or FilterEdit(await _recorded(store, name) or filters)
            edit = self._edits[name] = before.edited(filters)
            if name.endswith(INBOUND):
                self._report_inbound(name, edit)
            if edit.unmatched:
                log.warning(
                    "%s %s no longer forwards %s, and its new filters %s have matched no message "
                    "yet; check them for a typing mistake",
                    *name.removeprefix("$").split("/", 1),
                    _names(edit.replaced),
                    _names(edit.unmatched),
                )
        if self._edits != stored:
            self._save()
        self._watch()

    def _save(self) -> None:
        self._router.committer.submit(FILTER_EDITS.put(self._edits), wait=Wait.INTERVAL)

    def _watch(self) -> None:
        is_inbound = [name.endswith(INBOUND) for name, one in self._edits.items() if one.unmatched]
        self._router.watch_topics(None if all(is_inbound) else self._look_at)
        self._router.on_bridged = self._look_at_inbound if any(is_inbound) else None

    def _look_at_inbound(self, session_id: bytes, topic: bytes) -> None:
        name = f"$bridge/{session_id.removeprefix(BRIDGE_PREFIX).decode()}{INBOUND}"
        edit = self._edits[name]
        if (after := edit.matched(topic)) != edit:
            self._edits[name] = after
            self._report_inbound(name, after)
            self._save()
            self._watch()

    def _report_inbound(self, name: str, edit: FilterEdit) -> None:
        kind, client_id = ProblemKind.INBOUND_UNMATCHED, name.removesuffix(INBOUND).encode()
        if not edit.unmatched:
            self._problems.clear(kind, client_id)
            return
        text = (
            f"The inbound patterns {_names(edit.replaced)} were replaced, and the new patterns "
            f"{_names(edit.unmatched)} have matched no message yet. If a new pattern is mistyped, "
            "correct it and restart. If the change is intended, nothing is wrong, and this report "
            "ends when each new pattern has matched a message."
        )
        now_ms = self._router.committer.clock.now_ms()
        self._problems.note(kind, client_id, text, now_ms, is_new=False)

    def _look_at(self, topic: bytes) -> None:
        for name, edit in self._edits.items():
            if not edit.unmatched or name.endswith(INBOUND):
                continue
            if (after := edit.matched(topic)) != edit:
                self._edits[name] = after
                self._problems.clear(ProblemKind.FILTER_UNMATCHED, name.encode())
                self._save()
                self._watch()  # the missed topics are shown again, if another filter is unmatched
            elif edit.misses(topic):
                self._report(name, edit)

    def _report(self, name: str, edit: FilterEdit) -> None:
        text = (
            f"Messages that match the replaced filters {_names(edit.replaced)} are no longer "
            f"forwarded, and the new filters {_names(edit.unmatched)} have matched no message yet. "
            "If a new filter is mistyped, correct it and restart. If the change is intended, this "
            "report ends when each new filter has matched a message."
        )
        now_ms = self._router.committer.clock.now_ms()
        self._problems.note(ProblemKind.FILTER_UNMATCHED, name.encode(), text, now_ms, is_new=False)
