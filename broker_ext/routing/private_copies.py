"""The topics of a group's private copies.

With shards, each message of a group is assigned to one shard. A cursor over the group's own filter
would also read the messages that were assigned to others. So the shard stores a copy under a prefix
of that group, and the group follows the prefix. Stored groups depend on these names.
"""

from hashlib import sha256
from typing import Final

from storage.api import Entry

PRIVATE: Final = b"$shard/"
"""No client may subscribe to a topic that begins with this."""
_DIGITS: Final = 16
PREFIX_BYTES: Final = len(PRIVATE) + _DIGITS + 1


def private_prefix(name: bytes) -> bytes:
    """Return the prefix of a group's copies.

    name: the whole subscription, ``$share/GROUP/filter``.
    """
    return b"%s%s/" % (PRIVATE, sha256(name).hexdigest()[:_DIGITS].encode())


def private_filter(name: bytes) -> bytes:
    """Return the filter that matches a group's copies."""
    return private_prefix(name) + b"#"


def plain_topic(topic: bytes) -> bytes:
    """Return the topic that was published, without the prefix of a private copy."""
    return topic[PREFIX_BYTES:] if topic.startswith(PRIVATE) else topic


def plain_entry(entry: Entry) -> Entry:
    """Return a message with its ``plain_topic``."""
    if not entry.topic.startswith(PRIVATE):
        return entry
    # a named tuple's own __new__ and _replace are Python functions
    return tuple.__new__(Entry, (entry.offset, entry.topic[PREFIX_BYTES:], *entry[2:]))
