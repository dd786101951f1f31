"""What a bridge must remember beside its session, whose record nobody owns while it is offline.

The notes are states (``storage.api.states``), and change with the open batch:

    NOTES + name + "/"            what the bridge has yet to do
    NOTES + name + "/" + number   a changed topic, or a deleted topic
    NOTES + name + "/remote"      what is known of the remote session
    NOTES + name + "/id" + id     the checksum of the inbound QoS 2 message with this packet id

The store does not encrypt a key, so a topic is not part of one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Iterator, Mapping
from enum import Enum
from typing import Final, NamedTuple
from zlib import crc32

from storage.api import DropState, PutState, StateKind
from storage.commit.committer import Committer

NOTES: Final = b"\0bridge/"
READS_MAX: Final = 256
"""Notes that are read at a time."""
DELETED_MAX: Final = 10_000
DELETED_BYTES_MAX: Final = 1 << 20
"""The limits of deleted topics. The oldest is forgotten first."""

_DELETED: Final = -1
"""In place of a checksum."""


class Todo(Enum):
    """What a bridge has yet to do, on this connection or a later one. Values are stored."""

    RELEASE_IDS = "release-ids"
    """The remote session may have packet ids that this store does not know."""
    RESEND = "resend"
    """The remote broker may have lost the retained messages that only go out."""
    RESEND_ALL = "resend-all"
    """It was restored, so it may lack values and deletions that this broker has sent."""
    COMPARE = "compare"
    """It may have lost those that come in; the next fetch shows that."""
    DELIVER_FETCH = "deliver-fetch"
    """It may have values that have never come as messages."""
    FETCH_OWN = "fetch-own"
    """It may have values from this bridge that this store lacks, and that No Local hides."""
    END_FETCH = "end-fetch"
    """A fetch has begun, so the remote session may have its messages."""
    DRAIN = "drain"
    """The backlog is of an earlier release or of an import, so its changes may have no note."""
    ADOPT = "adopt"
    """Mosquitto's bridge sends inbound values back, so No Local may hide them after an import."""
    CHECK_OWN = "check-own"
    """This store was restored, so it may have own values that were deleted after the backup."""
    RENAME = "rename"
    """The notes are those of the bridge's former name, and its record is yet to follow."""


class RemoteNote(NamedTuple):
    """What is known of the remote session.

    is_split: see ``RemoteSubscriptions``.
    generation: that of the remote store, b"" = the remote broker is not of this kind.
    address: that of the last connection, "" = there has been none.
    former_names: those under which the bridge has dialled there, oldest first.
    """

    is_split: dict[bytes, bool]
    generation: bytes = b""
    address: str = ""
    former_names: tuple[str, ...] = ()


class _TopicNote(NamedTuple):
    """What ``BridgeNotes`` has of one topic."""

    topic: bytes
    checksum: int
    crossed: int = 0
    is_of_backup: bool = False


_TODO: Final = StateKind[set[Todo]](NOTES, set[Todo])
_TOPIC: Final = StateKind[_TopicNote](NOTES, _TopicNote)
_REMOTE: Final = StateKind[RemoteNote](NOTES, RemoteNote)
_CONTENT: Final = StateKind[int](NOTES, int)


def checksum_of(payload: bytes) -> int:
    """Return what a note keeps of a value. It is never 0."""
    return crc32(payload) or 1


def first_notes(name: str, topics: Mapping[bytes, int]) -> Iterator[PutState]:
    """Return the operations that give a bridge its changed topics, before it has ever run."""
    for number, note in enumerate(topics.items(), 1):
        yield _TOPIC.put(_TopicNote(*note), _key(_prefix(name), number))


def _prefix(name: str) -> bytes:
    return NOTES + name.encode() + b"/"


def _key(prefix: bytes, number: int) -> bytes:
    return prefix + number.to_bytes(8, "big")


def drop_others(committer: Committer, keys: Iterable[bytes], names: Container[bytes]) -> None:
    """Delete the notes of all bridges but those with these names.

    keys: those of all states.
    """
    for key in _TODO.among(keys):
        if key.removeprefix(NOTES).partition(b"/")[0] not in names:
            committer.submit(DropState(key), lazy=True)


class BridgeNotes:
    """The notes of one bridge. Call ``load`` first.

    topics: see ``MirroredRetained``. Change them with ``put`` and ``remove``.
    topic_bytes: their size.
    crossed: for some of them, the checksum of the last value that has crossed since the change.
    of_backup: those whose last change is from before a restore.
    deleted: the topics whose deletion has crossed, oldest first. None is among ``topics``.
    remote: change it with ``note_filters`` and ``note_broker``.
    contents: see ``packet_ids``, rule 5. Change them with ``put_content`` and ``remove_content``.
    is_new: no earlier run has left notes.
    """

    def __init__(self, committer: Committer, name: str) -> None:
        self.topics: dict[bytes, int] = {}
        self.topic_bytes = 0
        self.crossed: dict[bytes, int] = {}
        self.of_backup: set[bytes] = set()
        self.deleted: dict[bytes, None] = {}
        self.remote = RemoteNote({})
        self.contents: dict[int, int] = {}
        self.is_new = True
        self._name = name
        self._deleted_bytes = 0
        self._committer = committer
        self._prefix = _prefix(name)
        self._remote_key = self._prefix + b"remote"
        self._content_prefix = self._prefix + b"id"
        self._todo: set[Todo] = set()
        self._numbers: dict[bytes, int] = {}
        self._last_number = 0

    async def load(self, keys: Iterable[bytes]) -> None:
        """Read the stored notes, and delete damaged ones. Raises StoreError.

        keys: those of all states.
        """
        store, prefix = self._committer.store, self._prefix
        todo = await _TODO.read(store, prefix)
        self.is_new, self._todo = todo is None, todo or set()
        self.remote = await _REMOTE.read(store, self._remote_key) or self.remote
        own = sorted({key for key in keys if key.startswith(prefix)} - {prefix, self._remote_key})
        for begin in range(0, len(own), READS_MAX):
            some = own[begin : begin + READS_MAX]
            states = await asyncio.gather(*map(store.state, some))
            for key, packed in zip(some, states, strict=True):
                if not self._load_one(key, packed):
                    self._committer.submit(DropState(key), lazy=True)

    def _load_one(self, key: bytes, packed: bytes | None) -> bool:
        """Take the note of a topic or of a packet id. Returns False if it is damaged."""
        if key.startswith(self._content_prefix):
            if (content := _CONTENT.decode(packed)) is not None:
                self.contents[int.from_bytes(key.removeprefix(self._content_prefix))] = content
            return content is not None
        self._last_number = int.from_bytes(key.removeprefix(self._prefix), "big")
        if (note := _TOPIC.decode(packed)) is not None:
            self._remember(note)
        return note is not None

    def take_over(self, former: BridgeNotes) -> None:
        """Replace these notes with those of the bridge's former name."""
        for topic in [*self.topics, *self.deleted]:
            self.remove(topic)
        for topic in former.deleted:
            self.put_deleted(topic)
        for topic in former.topics:
            self._replace(former._note_of(topic))
        for packet_id in list(self.contents):
            self.remove_content(packet_id)
        for packet_id, content in former.contents.items():
            self.put_content(packet_id, content)
        names = (*former.remote.former_names, former._name)
        self._note_remote(former.remote._replace(former_names=names))
        self.is_new, self._todo = former.is_new, {*former, Todo.RENAME, Todo.RELEASE_IDS}
        self.save()

    def __iter__(self) -> Iterator[Todo]:
        return iter(self._todo)

    def add(self, todo: Todo) -> None:
        """Remember something to do."""
        if todo not in self._todo:
            self._todo.add(todo)
            self.save()

    def done(self, todo: Todo) -> None:
        """Forget something to do."""
        if todo in self._todo:
            self._todo.remove(todo)
            self.save()

    def save(self) -> None:
        """Store what there is to do, so that the notes are not new at the next start."""
        self._committer.submit(_TODO.put(self._todo, self._prefix), lazy=True)

    async def saved(self) -> None:
        """Wait until the notes are stored."""
        is_committed = asyncio.Event()
        self._committer.after(is_committed.set)
        await is_committed.wait()

    def note_filters(self, is_split: dict[bytes, bool]) -> None:
        """Replace ``remote.is_split``."""
        self._note_remote(self.remote._replace(is_split=is_split))

    def note_broker(self, address: str, generation: bytes) -> None:
        """Replace ``remote.address`` and ``remote.generation``."""
        self._note_remote(self.remote._replace(address=address, generation=generation))

    def give_up_names(self, names: Container[str]) -> None:
        """Forget those of the former names that configured bridges have."""
        others = tuple(name for name in self.remote.former_names if name not in names)
        self._note_remote(self.remote._replace(former_names=others))

    def _note_remote(self, remote: RemoteNote) -> None:
        if remote != self.remote:
            self.remote = remote
            self._committer.submit(_REMOTE.put(remote, self._remote_key))

    def put_content(self, packet_id: int, checksum: int) -> None:
        """Note the message of an inbound packet id."""
        if self.contents.get(packet_id) != checksum:
            self.contents[packet_id] = checksum
            key = self._content_prefix + packet_id.to_bytes(2)
            self._committer.submit(_CONTENT.put(checksum, key), lazy=True)

    def remove_content(self, packet_id: int) -> None:
        """Forget the message of an inbound packet id, if it is noted."""
        if self.contents.pop(packet_id, None) is not None:
            key = self._content_prefix + packet_id.to_bytes(2)
            self._committer.submit(DropState(key), lazy=True)

    def put(self, topic: bytes, checksum: int) -> None:
        """Note a changed topic, unless it is noted."""
        if topic not in self.topics:
            self._replace(_TopicNote(topic, checksum))

    def put_crossed(self, topic: bytes, checksum: int) -> None:
        """Change ``crossed``, if a topic is noted."""
        if topic in self.topics:
            self.crossed[topic] = checksum
            self._store(self._note_of(topic))

    def put_of_backup(self, topic: bytes, *, is_of_backup: bool) -> None:
        """Change ``of_backup``."""
        if is_of_backup != (topic in self.of_backup):
            self.of_backup ^= {topic}
            self._store(self._note_of(topic))

    def _note_of(self, topic: bytes) -> _TopicNote:
        crossed = self.crossed.get(topic, 0)
        return _TopicNote(topic, self.topics[topic], crossed, topic in self.of_backup)

    def put_deleted(self, topic: bytes) -> None:
        """Note a topic whose deletion has crossed."""
        self._replace(_TopicNote(topic, _DELETED))
        while len(self.deleted) > DELETED_MAX or self._deleted_bytes > DELETED_BYTES_MAX:
            self.remove(next(iter(self.deleted)))

    def _replace(self, note: _TopicNote) -> None:
        self.remove(note.topic)
        self._last_number += 1
        self._remember(note)
        self._store(note)

    def _store(self, note: _TopicNote) -> None:
        key = _key(self._prefix, self._numbers[note.topic])
        self._committer.submit(_TOPIC.put(note, key), lazy=True)

    def _remember(self, note: _TopicNote) -> None:
        topic, checksum = note.topic, note.checksum
        self._numbers[topic] = self._last_number
        if note.crossed:
            self.crossed[topic] = note.crossed
        if note.is_of_backup:
            self.of_backup.add(topic)
        if checksum == _DELETED:
            self.deleted[topic] = None
            self._deleted_bytes += len(topic)
        else:
            self.topics[topic] = checksum
            self.topic_bytes += len(topic)

    def remove(self, topic: bytes) -> None:
        """Forget a topic, if it is noted."""
        number = self._numbers.pop(topic, None)
        if number is None:
            return
        self.crossed.pop(topic, None)
        self.of_backup.discard(topic)
        if self.topics.pop(topic, None) is None:
            del self.deleted[topic]
            self._deleted_bytes -= len(topic)
        else:
            self.topic_bytes -= len(topic)
        self._committer.submit(DropState(_key(self._prefix, number)), lazy=True)
