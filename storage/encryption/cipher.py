"""The layout of the values that ``storage.encryption.xaes`` encrypts.

An encrypted value, numbers big-endian:

    +0   u8   0xff: a plaintext value never begins with this byte
    +1   u8   version = 1
    +2   u16  number of the key
    +4   12s  derivation nonce
    +16  12s  nonce: a counter
    +28  ciphertext, as long as the value
    ...  16s  tag
"""

from struct import Struct
from typing import Final

HEAD: Final = Struct(">BBH12s12s")
OVERHEAD_BYTES: Final = HEAD.size + 16
"""An encrypted value is this much longer than the value."""

MARK: Final = 0xFF
VERSION: Final = 1


def is_encrypted(raw: bytes) -> bool:
    """Return whether a value looks like an encrypted one."""
    return raw[:1] == b"\xff"


def number_in(encrypted: bytes) -> int:
    """Return the number of the key that a value is encrypted with."""
    return int.from_bytes(encrypted[2:4], "big")
