"""The cipher of encrypted values: XAES-256-GCM (C2SP).

AES-GCM with random nonces is safe for only about 2^32 values per key, which a busy broker writes in
days. So each time a database is opened, a new key is derived from the configured key and a random
derivation nonce, and the GCM nonce is a counter. No nonce is then used twice with one key, even
after a restore, a copy or a crash.

An encrypted value, numbers big-endian:

    +0   u8   0xff: a plaintext value never begins with this byte
    +1   u8   version = 1
    +2   u16  number of the key
    +4   12s  derivation nonce
    +16  12s  nonce: a counter
    +28  ciphertext, as long as the value
    ...  16s  tag
"""

from __future__ import annotations

import os
from functools import lru_cache
from itertools import count
from struct import Struct
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import algorithms
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.kbkdf import KBKDFCMAC, CounterLocation, Mode

from storage.encryption.keys import KEY_BYTES, Key

HEAD: Final = Struct(">BBH12s12s")
OVERHEAD_BYTES: Final = HEAD.size + 16
"""An encrypted value is this much longer than the value."""

DERIVED_MAX: Final = 1024
"""How many derived keys are cached. Each opening of the database writes rows with its own key."""

_MARK: Final = 0xFF
_VERSION: Final = 1


class Xaes:
    """The cipher of one key.

    Any thread may use the cipher, because taking the next nonce is a single atomic call.

    number: the number that identifies the key in an encrypted value.
    """

    def __init__(self, key: Key, number: int) -> None:
        @lru_cache(DERIVED_MAX)
        def derived(nonce: bytes) -> AESGCM:
            kdf = KBKDFCMAC(
                algorithms.AES,
                Mode.CounterMode,
                length=KEY_BYTES,
                rlen=2,
                llen=None,
                location=CounterLocation.BeforeFixed,
                label=None,
                context=None,
                fixed=b"X\x00" + nonce,
            )
            return AESGCM(kdf.derive(key.secret))

        self.id = key.id
        self.number = number
        self._derived = derived
        self._derivation = os.urandom(12)
        self._nonces = count()

    def encrypt(self, value: bytes, bound: bytes) -> bytes:
        """Encrypt a value.

        bound: the associated data.
        """
        nonce = next(self._nonces).to_bytes(12, "big")
        head = HEAD.pack(_MARK, _VERSION, self.number, self._derivation, nonce)
        return head + self._derived(self._derivation).encrypt(nonce, value, bound)

    def decrypt(self, encrypted: bytes, bound: bytes) -> bytes:
        """Decrypt and authenticate a value. Raises InvalidTag."""
        if len(encrypted) < OVERHEAD_BYTES or encrypted[:2] != bytes((_MARK, _VERSION)):
            raise InvalidTag
        _, _, _, derivation, nonce = HEAD.unpack_from(encrypted)
        return self._derived(derivation).decrypt(nonce, encrypted[HEAD.size :], bound)


def is_encrypted(raw: bytes) -> bool:
    """Return whether a value looks like an encrypted one."""
    return raw[:1] == b"\xff"


def number_in(encrypted: bytes) -> int:
    """Return the number of the key that a value is encrypted with."""
    return int.from_bytes(encrypted[2:4], "big")
