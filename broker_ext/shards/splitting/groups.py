"""Divides the groups of shared subscriptions among the new shards of a split.

A group's members may end up on several shards, but each message must still reach only one member.

Each new shard with durable members gets a record of the group, which reads the group's *private
copies*: the messages assigned to that shard, stored under a topic prefix of the group
(broker_ext.routing.private_copies). The first of these shards is the *heir*, and only the heir gets
the group's backlog. If the source had no shards, the backlog is appended to the heir's history as
private copies.

A delivery moves with its member, and keeps its offset and topic. Deliveries without a member go to
the heir.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace

from broker_ext.routing.private_copies import private_filter, private_prefix
from broker_ext.routing.topics import filter_of
from broker_ext.sessions.groups.group import QOS
from broker_ext.shards.splitting.placement import Placement
from storage.api import GROUP, NAME_BYTES_MAX, Claim, Entry, Subscription
from storage.api.errors import StoreUnusable
from storage.engine.consumers.journal import Journal
from storage.engine.consumers.records import load, progress_of, records, subscriptions_of
from storage.engine.owed import start_of
from storage.rows.kv import ReadTxn, Space
from storage.rows.records import ConsumerRow, decode_subscription
from storage.topics.filters import is_shared


@dataclass(frozen=True, slots=True)
class DividedGroup:
    """One group, and each new shard's part of the group.

    name: the whole subscription, ``$share/GROUP/filter``.
    followed: the subscription through which the group reads the source's history. It is None if the
        group has ended, and only waits for its last deliveries.
    with_members: the shards that have durable members.
    claims: the claims of each shard.
    """

    record: ConsumerRow
    name: bytes
    followed: Subscription | None
    with_members: frozenset[int]
    heir: int
    claims: dict[int, list[Claim]]

    def is_on(self, index: int) -> bool:
        """Return whether a shard gets a record of the group."""
        return index == self.heir or index in self.with_members or index in self.claims

    def record_on(self, index: int, head: int) -> tuple[ConsumerRow, list[Subscription]]:
        """Return the record and its subscriptions on one shard.

        head: the last offset of the source.
        """
        follows = private_filter(self.name)
        subs = [Subscription(self.name, 0, head)]
        if index == self.heir and self.followed is not None:
            # Keep the position, so that messages deleted after it are still reported as a gap.
            return self.record, [*subs, self.followed._replace(filter=follows)]
        if index in self.with_members:
            subs.append(Subscription(follows, QOS, head))
        return replace(self.record, cursor=head), subs

    @property
    def uncopied(self) -> Subscription | None:
        """The filter and the start of the backlog that is not stored as private copies yet."""
        followed = self.followed
        if followed is None or followed.filter == private_filter(self.name):
            return None
        return followed._replace(from_offset=start_of(followed, self.record.cursor))

    def private_copy(self, entry: Entry, offset: int) -> Entry:
        """Return the group's copy of a message. Raises StoreUnusable if its topic is too long."""
        topic = private_prefix(self.name) + entry.topic
        if len(topic) > NAME_BYTES_MAX:
            reason = (
                f"its backlog has a message with a topic of {len(entry.topic)} bytes: let its "
                "members receive that message first"
            )
            raise StoreUnusable(f"group {self.name[:100]!r}", reason)
        return entry._replace(offset=offset, topic=topic)


def divide_groups(txn: ReadTxn, journal: Journal, placement: Placement) -> list[DividedGroup]:
    """Read the groups of a checked store, and divide each group among the new shards.

    A record with a missing or duplicate group name is left out, because a start would delete it.
    """
    with_members = _shards_with_members(txn, placement)
    groups: dict[bytes, DividedGroup] = {}
    packed_ids = [packed_id for _, packed_id in txn.scan(Space.CLIENT, GROUP, GROUP + b"\xff")]
    for record in records(txn, packed_ids):
        claims = sorted(progress_of(txn, journal, record).claims.values())
        subs = subscriptions_of(txn, record.id)
        names = (sub.filter for sub in subs if not sub.qos and is_shared(sub.filter))
        name = next(filter(filter_of, names), b"")
        if not name or name in groups:
            continue
        shards = frozenset(with_members[name])
        heir = min(shards, default=placement.first)
        divided: defaultdict[int, list[Claim]] = defaultdict(list)
        for claim in claims:
            member = load(txn, claim.member)
            index = heir if member is None else placement.of_record(member)
            for place, part in _divide_claim(claim, index, heir, has_members=index in shards):
                divided[place].append(part)
        followed = next((sub for sub in subs if sub.qos), None)
        groups[name] = DividedGroup(record, name, followed, shards, heir, dict(divided))
    return list(groups.values())


def _shards_with_members(txn: ReadTxn, placement: Placement) -> defaultdict[bytes, set[int]]:
    found: defaultdict[bytes, set[int]] = defaultdict(set)
    for key, raw in txn.scan(Space.SUBSCRIPTION):
        number = int.from_bytes(key[:8], "big")
        sub = decode_subscription(number, raw)
        if sub.qos and is_shared(sub.filter) and (member := load(txn, number)) is not None:
            found[sub.filter].add(placement.of_record(member))
    return found


def _divide_claim(
    claim: Claim, index: int, heir: int, *, has_members: bool
) -> Iterator[tuple[int, Claim]]:
    """Yield each shard that gets a part of a claim, together with that part.

    index: the shard of the claim's member.
    has_members: that shard has durable members. Otherwise the member has unsubscribed, and the
        group would end there and drop its QoS 1 deliveries. So those deliveries go to the heir.
    """
    if has_members or index == heir:
        yield index, claim
        return
    if bound := tuple(one for one in claim.deliveries if one.qos == QOS):
        yield index, claim._replace(deliveries=bound)
    if free := tuple(one._replace(packet_id=0) for one in claim.deliveries if one.qos < QOS):
        yield heir, Claim(claim.number, free)
