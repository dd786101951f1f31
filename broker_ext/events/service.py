"""Sets up a broker's events and receipts, according to the options ``events`` and ``receipts``."""

from collections.abc import Iterable
from typing import Final, Protocol

from broker_ext.config.settings import Settings
from broker_ext.events.outcomes import DeliveryOutcomes
from broker_ext.events.presence import CRASH, Presence
from broker_ext.events.publisher import EventPublisher
from broker_ext.events.receipts import Receipts
from broker_ext.events.reports import Reports
from broker_ext.history.losses import Losses
from broker_ext.metrics.events import text_of
from broker_ext.routing.private_copies import PRIVATE
from broker_ext.routing.router import Router
from storage.api import GROUP, LossKind, LostBacklog, is_client_or_handler
from storage.api.reports import BRIDGE

CLEAN_SESSIONS: Final = b"$clean-sessions"
"""The subscriber in the ``gap`` of a crash. A ``client_id`` of null would mean all subscribers."""
CLIENTS_PER_GAP_MAX: Final = 500


class SharedSubscriptions(Protocol):
    """The part of ``sessions.groups`` that receipts need. This package must not import sessions."""

    def takes(self, topic: bytes) -> bool:
        """Return whether a durable group subscribes to a topic."""
        ...

    def name_of(self, client_id: bytes) -> bytes:
        """Return the shared subscription of a group's record."""
        ...


class EventService:
    """The events and receipts of one broker.

    states: the keys of the states that the store had when it was opened.
    presence: publishes the events of connections. None if the option ``events`` is off.
    """

    def __init__(
        self,
        router: Router,
        settings: Settings,
        losses: Losses,
        groups: SharedSubscriptions,
        states: Iterable[bytes],
    ) -> None:
        self._settings = settings
        self._groups = groups
        self._left = list(states)
        self.publisher = EventPublisher(router)
        self._presence = Presence(self.publisher)
        has_shards = settings.shards is not None
        receipts = Receipts(self.publisher, settings.receipts, groups.takes, has_shards=has_shards)
        self.presence = self._presence if settings.events else None
        self.outcomes = DeliveryOutcomes(router, losses, receipts if settings.receipts else None)
        self.reports = Reports(receipts, self.outcomes, has_events=settings.events)
        if settings.receipts:
            router.has_receipts, router.on_routed = receipts.wants, receipts.routed
        if settings.events or settings.receipts:
            losses.on_recorded = self._loss_recorded
        router.committer.on_reports = self.reports.add

    async def start(self) -> None:
        """Publish the events and receipts that the last run left unpublished. Raises StoreError.

        Call this method after sinks and ``history_filters`` are loaded, and before clients connect.
        """
        left, self._left = self._left, []
        clean_sessions = await self._presence.recover(left)
        if self._settings.receipts:
            self._publish_crash(clean_sessions)
        filters = [name.encode() for name in self._settings.receipts]
        if self._settings.shards is not None:  # also match the private copies of groups
            filters += [PRIVATE + b"+/" + name for name in filters]
        if self._settings.events or filters:
            # shards publish a gap of their own
            await self.reports.note_restore(left, publishes_gap=self._settings.shards is None)
        await self.reports.start(left, filters)

    async def close(self) -> None:
        """Publish no more receipts of reports, and stop the timers. Events are still published."""
        self.publisher.close()
        await self.reports.close()

    def _publish_crash(self, clean_sessions: list[bytes]) -> None:
        """Name the clients whose receipts a crash has lost, so that a backend that waits for
        receipts need not subscribe to every ``disconnected`` event."""
        names = [text_of(client_id) for client_id in clean_sessions]
        for start in range(0, len(names), CLIENTS_PER_GAP_MAX):
            clients = names[start : start + CLIENTS_PER_GAP_MAX]
            self.publisher.gap(CLEAN_SESSIONS, CRASH, clients=clients)

    def _loss_recorded(self, lost: LostBacklog, is_remote: bool) -> None:
        """Publish the event for a skipped gap, or for a bridge that lost its remote session."""
        name = lost.client_id
        if is_remote:
            if self._settings.events:
                name = name.removeprefix(BRIDGE)
                fields = {"bridge": text_of(name), "code": lost.code, "reason": lost.reason}
                self.publisher.add("bridge_session_lost", name, fields)
            return
        if name.startswith(GROUP):
            name = self._groups.name_of(name)
        if lost.kind == LossKind.SKIPPED and (
            is_client_or_handler(name) or name.startswith(BRIDGE)
        ):
            self.publisher.gap(name, lost.reason, lost.messages)
