"""Decides which new shard gets each client and consumer of a store that is split.

The new number of shards is a multiple of the old number. So the clients of old shard ``first`` hash
only to the shards ``first``, ``first + before``, and so on. In a split from 2 shards to 6, the
clients of shard 1 go to shards 1, 3 and 5.
"""

from dataclasses import dataclass

from broker_ext.wire.home import home_of
from storage.api import is_client_or_handler
from storage.rows.records import ConsumerRow


@dataclass(frozen=True, slots=True)
class Placement:
    """The new shards of one source store.

    first: the source's shard number, or 0 if it is not sharded. The new shard with this number
        keeps the generation, and gets everything that belongs to no client, such as sinks, bridges
        and the outbox.
    before: the old number of shards, or 1 if the source is not sharded.
    count: the new number of shards.
    """

    first: int
    before: int
    count: int

    @property
    def indexes(self) -> range:
        """The numbers of the new shards."""
        return range(self.first, self.count, self.before)

    def is_foreign(self, client_id: bytes) -> bool:
        """Return whether a client id belongs to a different source shard."""
        return is_client_or_handler(client_id) and home_of(client_id, self.before) != self.first

    def of_name(self, name: bytes) -> int:
        """Return the new shard for a client id. Any other name belongs to shard ``first``."""
        if not is_client_or_handler(name) or self.is_foreign(name):
            return self.first
        return home_of(name, self.count)

    def of_record(self, record: ConsumerRow) -> int:
        """Return the new shard of a consumer other than a group."""
        return self.of_name(record.dropped.subscriber if record.dropped else record.client_id)
