"""Detects damaged rows with a CRC-32 at the end of each row.

The checksum's initial value, ``begun``, is derived from the row's key. So a row that appears under
the wrong key also counts as damaged.
"""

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
    """Return a row without its checksum, or None if the row is damaged or too short for
    ``layout``."""
    packed = raw[:-CRC_BYTES]
    crc = _CRC.pack(crc32(packed, begun & _MASK))
    return packed if len(packed) >= layout.size and crc == raw[-CRC_BYTES:] else None
