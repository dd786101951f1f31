"""Turns a broker into a shard.

A shard must not route a published message directly, because other shards may have subscribers. The
router and the sessions therefore call ``Shard``, which creates and connects the parts that write
and read the shared log.
"""

import os
from collections.abc import Awaitable, Callable, Sequence

from broker_ext.broker import Broker
from broker_ext.config.settings import Settings
from broker_ext.connections.connection import Connection
from broker_ext.metrics.counters import DropReason
from broker_ext.metrics.shards import ShardState, SharedLogState
from broker_ext.sessions.client import Client
from broker_ext.sessions.peer import Peer
from broker_ext.sessions.publisher import Publisher
from broker_ext.shards.clients.connect_order import ConnectOrder
from broker_ext.shards.coordination.disk_watch import DiskWatch
from broker_ext.shards.coordination.lifecycle import ShardLifecycle
from broker_ext.shards.log.dates import logged
from broker_ext.shards.log.records import ONLY_RETAINED, RecordCodec
from broker_ext.shards.log.writer import PendingRecord, SharedLogWriter
from broker_ext.shards.messages.bypass import Bypass
from broker_ext.shards.messages.delivery import LogDelivery
from broker_ext.shards.messages.effects import RecordEffects
from broker_ext.shards.messages.group_assignment import MembershipTable
from broker_ext.shards.messages.groups import ShardGroups
from broker_ext.shards.messages.outgoing import OutgoingRow, OutgoingRows
from broker_ext.shards.messages.polls import Polls
from broker_ext.shards.messages.publisher import ShardPublisher
from broker_ext.wire import Connect
from broker_ext.wire.home import FOLLOWER, home_of
from storage.api import RETAINED, Entry, Snapshot, Will, is_client_or_handler
from storage.api.errors import StoreUnavailable, StoreUnusable
from storage.encryption.keys import Keyring


class Shard:
    """Implements ``broker_ext.broker.BrokerShard``.

    keys: returns the store's encryption keys, or None without encryption.
    sync: flushes all commits to the disk. It is None if every commit is already synced.
    give_way: ends the process or restarts the broker when the shard cannot continue.
    is_rekeying: returns whether the store may be rewriting all its files.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        keys: Callable[[], Keyring | None],
        sync: Callable[[], Awaitable[None]] | None,
        give_way: Callable[[], None],
        is_rekeying: Callable[[], bool] = lambda: False,
    ) -> None:
        assert settings.shards is not None
        assert settings.shards.index is not None
        self.index = settings.shards.index
        self.count = settings.shards.count
        self._codec = RecordCodec(self.index, os.urandom(8), keys)
        self._has_events = settings.events
        self._sync = sync
        self._give_way = give_way
        self._is_rekeying = is_rekeying
        self._connects = ConnectOrder()
        self._lifecycle: ShardLifecycle | None = None

    def attach(self, broker: Broker) -> None:
        keys = set(broker.opened.states)
        committer = self._committer = broker.committer
        self._router = broker.router
        broker.router.shared_log = broker.wills.shard = self
        by_topic = broker.settings.shared_order == "topic"
        writer = self._writer = SharedLogWriter(
            self._codec, committer, self.count, by_topic=by_topic
        )
        table = MembershipTable()
        self._outgoing = OutgoingRows(committer, writer, keys, broker.opened.log.boot, self._codec)
        groups = ShardGroups(broker.groups, table, writer, self._outgoing, self.index)
        broker.groups.other_shards = groups
        delivery = LogDelivery(broker.router, broker.groups, table, groups, self.index)
        self._bypass = Bypass(self._codec, delivery, writer)
        polls = Polls(broker, self._codec, table, self._outgoing, self.count)
        writer.on_sending = polls.ask
        broker.router.on_routed = None  # no shard alone knows that a message has no subscriber
        effects = RecordEffects(
            broker, self._codec, writer, table, groups, delivery, self._outgoing, polls
        )
        cluster = broker.cluster  # a cluster's commits also wait for NATS
        disk = DiskWatch(lambda: self._is_rekeying() or bool(cluster and cluster.trouble))
        self._lifecycle = ShardLifecycle(
            effects, self._bypass, keys, self._sync, disk, self._give_way
        )

    @property
    def _started(self) -> ShardLifecycle:
        assert self._lifecycle is not None, "the broker has started"
        return self._lifecycle

    async def load(self) -> None:
        await self._started.load()

    async def catch_up(self) -> None:
        await self._started.catch_up()

    async def flush(self) -> None:
        await self._started.flush()

    async def close(self) -> None:
        await self._started.close()

    def reload(self) -> list[str]:
        """Reload the certificates and credentials for NATS, and return any error messages."""
        try:
            if self._lifecycle is not None:
                self._lifecycle.member.reload()
        except StoreUnusable as error:
            return [str(error)]
        return []

    # ---------------------------------------------------------------------- the shared log

    def _add(self, message: Entry, flags: int = 0) -> PendingRecord:
        unwritten = self._writer.newest(message.size)
        if flags & ONLY_RETAINED or self._router.allows_name(message.topic):
            unwritten.contents.messages.append(logged(message, self._committer, flags))
        else:
            self._router.refuse(message.topic)
            self._router.metrics.drop(DropReason.PUBLISH_DENIED)
        return unwritten

    def publish(self, message: Entry) -> Awaitable[None]:
        return self._add(message).read_back()

    def retain(self, message: Entry) -> Awaitable[None]:
        return self._add(message, RETAINED | ONLY_RETAINED).read_back()

    def publish_after_commit(self, messages: Sequence[Entry]) -> None:
        self._outgoing.add(OutgoingRow([logged(one, self._committer) for one in messages]))

    # ---------------------------------------------------------------------------- sessions

    def is_home(self, client_id: bytes) -> bool:
        is_bridge = not is_client_or_handler(client_id)
        return is_bridge or home_of(client_id, self.count) == self.index

    def has_history_for(self, client_id: bytes) -> bool:
        # Shard 0 keeps the history for followers. Another client id may also hash to shard 0, but
        # only by chance, and a split may move that client.
        return client_id.startswith(FOLLOWER)

    def publisher(self, client: Client, snapshot: Snapshot) -> Publisher:
        return ShardPublisher(client, snapshot, self._writer, self._bypass.takes)

    async def admit(self, connection: Peer, connect: Connect, user: bytes) -> None:
        reached_s = connection.reached_s if isinstance(connection, Connection) else 0  # a bridge
        if not self._connects.admits(connect.client_id, user, reached_s):
            raise StoreUnavailable("its client has connected again meanwhile")
        is_crowded = self._committer.reserved_bytes > self._committer.bytes_max
        if self._has_events and is_crowded and self._writer.is_stuck:  # events would pile up
            raise StoreUnavailable("the shared log does not accept events")
        if not connect.clean_start:
            await self._started.monitor.confirm()

    async def barrier(self, client_id: bytes) -> None:
        writer, own = self._writer, self._writer.last_of(client_id)
        # The record in flight is no barrier: it may precede a message that another shard has
        # already acknowledged.
        await writer.wait_for(writer.next() if own is None or own is writer.in_flight else own)

    async def save_packet_ids(self, client_id: bytes) -> None:
        unwritten = self._writer.last_with_packet_id(client_id)
        if unwritten is not None and not await self._writer.wait_for(unwritten):
            raise StoreUnavailable("the shared log does not answer")

    @property
    def is_behind(self) -> bool:
        return self._started.member.is_behind

    async def publish_will(self, will: Will, message: Entry) -> None:
        unwritten = self._add(message)
        unwritten.contents.wills.append((will.client_id, will.incarnation))
        self._bypass.keep_behind(will.client_id, message.topic, unwritten)
        await self._writer.wait_for(unwritten)

    # --------------------------------------------------------------------- for an operator

    def states(self) -> list[ShardState]:
        return [self._started.member.watch.state(shard) for shard in range(self.count)]

    def log_state(self) -> SharedLogState:
        return self._started.monitor.log_state()

    async def store_all(self) -> None:
        await self._started.member.store_all()

    async def scrub_log(self, note_wait: Callable[[str], None]) -> None:
        """Erase all earlier records from the log's files. Does nothing on a standby node.

        note_wait: is called repeatedly with the reason for a delay, or with "" if there is none.
        """
        if self._lifecycle is not None:
            await self._lifecycle.scrub_log(note_wait)

    async def give_up(self, number: int) -> None:
        await self._started.give_up(number)
