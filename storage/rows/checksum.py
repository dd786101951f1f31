"""The checksum at the end of a stored row: a CRC-32 that begins with the numbers of the key.

So a row under another key is damaged, too.
"""

from __future__ import annotations

from struct import Struct
from typing import Final
from zlib import crc32

_MASK: Final = 0xFFFFFFFF
_CRC: Final = Struct(">I")

CRC_BYTES: Final = _CRC.size


def with_crc(packed: bytes, begun: int = 0) -> bytes:
    """Return a row with its checksum."""
    return packed + _CRC.pack(crc32(packed, begun & _MASK))


def is_sound(raw: bytes, begun: int = 0) -> bool:
    """Return whether the checksum of a row is right."""
    return with_crc(raw[:-CRC_BYTES], begun) == raw


def checked(raw: bytes, begun: int, layout: Struct) -> bytes | None:
    """Return a row without its checksum, None = it is damaged, or too short for its layout."""
    packed = raw[:-CRC_BYTES]
    crc = _CRC.pack(crc32(packed, begun & _MASK))
    return packed if len(packed) >= layout.size and crc == raw[-CRC_BYTES:] else None
