"""Finds the message of the history that a retained copy repeats.

A handler's new filter gets copies of the retained messages. With ``history_filters``, a replay can
pass the same messages, so a copy with an id of its own would make a second row. Such a copy
therefore takes the id and the time of its *original*.

A retained message does not record its offset. The original is the topic's newest message before the
subscription, so a redelivery finds the same original. A copy keeps its own id if the original is
deleted, or is further back than ``Store.newest`` searches.
"""

from broker_ext.sessions.session import Session
from storage.api import RETAINED, Entry
from storage.api.errors import EntryDamaged, EntryGone
from storage.topics.filters import matches


class RetainedOriginals:
    """The originals of the retained copies of one session."""

    def __init__(self, session: Session) -> None:
        self._history = session.client.parts.history
        self._store = session.client.committer.store
        self._retained = session.client.router.retained
        self._subscriptions = session.subscriber.subscriptions
        self._newest: dict[int, dict[bytes, int]] = {}
        """For the offset at which a subscription began: the newest offset of each topic."""

    async def offset_of(self, copy: Entry) -> int:
        """Return the offset of a copy's original, or 0. Raises StoreError."""
        if not copy.qos or (kept_since := self._history.kept_since(copy.topic)) is None:
            return 0
        matching = (one for one in self._subscriptions.values() if matches(one.filter, copy.topic))
        began = max((one.from_offset for one in matching), default=0)
        if began not in self._newest:  # a search for each topic would read the same blocks again
            topics = list(self._retained.messages)
            offsets = await self._store.newest(topics, through=began)
            self._newest[began] = dict(zip(topics, offsets, strict=True))
        if (offset := self._newest[began].get(copy.topic, 0)) <= kept_since:
            return 0
        try:
            (newest,) = await self._store.fetch([offset])
        except EntryGone, EntryDamaged:
            return 0
        is_same = (newest.topic, newest.payload) == (copy.topic, copy.payload)
        return offset if is_same and newest.flags & RETAINED else 0
