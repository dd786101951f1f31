"""Limits the size of the shared log: each shard deletes its records once no shard needs them."""

from typing import Final

from broker_ext.shards.coordination.disk_share import log_limit
from broker_ext.shards.coordination.log_monitor import LogMonitor
from broker_ext.shards.coordination.member import LogMember

RENEW_RECORDS: Final = 4
"""An idle shard appends an empty record once its last record is this far behind, per shard.

The old record can then be trimmed. Otherwise NATS would keep all later files for minutes, even if
they are empty.
"""


class LogTrimmer:
    """Trims the records of one shard, and applies the size limit of the log."""

    def __init__(self, member: LogMember, monitor: LogMonitor) -> None:
        self._member = member
        self._monitor = monitor
        self._trimmed_below = 0
        self.log_max_bytes = log_limit(member.broker.settings)
        self._is_resized = False

    async def trim(self) -> None:
        """Delete this shard's records that no shard needs.

        The shard's last record stays, because it fences earlier processes of the shard.
        """
        member = self._member
        await self._monitor.refresh()
        stream = member.connected
        if member.phase == "up":
            await member.absent.free_log(member.log)
        last = member.writer.last or await stream.last_of(member.index)
        below = min(member.watch.kept_from(member.index), last)
        if below > max(self._trimmed_below, 1):
            below = await stream.trim_limit(member.index, below)
            await member.absent.note_trim(below)
            await stream.trim(member.index, below)
            self._trimmed_below = below
        is_idle = member.phase == "up" and member.writer.tail is None
        if (
            is_idle
            and member.watch.needed_from > member.writer.last + RENEW_RECORDS * member.watch.count
        ):
            member.writer.next()
        await self._resize()

    async def _resize(self) -> None:
        """Apply the log's size limit only once, because another host may set a different limit."""
        member = self._member
        configured = member.options.log_max_bytes
        if self.log_max_bytes < configured:  # its disk may have got more room since the start
            limit = log_limit(member.broker.settings)
            if limit >= min(2 * self.log_max_bytes, configured):
                self.log_max_bytes, self._is_resized = limit, False
        self._is_resized |= member.log.bytes_max == self.log_max_bytes
        if not self._is_resized:
            await member.connected.resize(self.log_max_bytes)
