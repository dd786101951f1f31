"""The cipher of encrypted values: XAES-256-GCM (C2SP).

AES-GCM with random nonces is safe for only about 2^32 values per key, which a busy broker writes in
days. So each time a database is opened, a new key is derived from the configured key and a random
derivation nonce, and the GCM nonce is a counter. No nonce is then used twice with one key, even
after a restore, a copy or a crash.

The package ``cryptography`` takes 6 MB of memory, so a store without keys must not import this
module.
"""

import os
from functools import lru_cache
from itertools import count
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import algorithms
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.kbkdf import KBKDFCMAC, CounterLocation, Mode

from storage.encryption.cipher import HEAD, MARK, OVERHEAD_BYTES, VERSION
from storage.encryption.keys import KEY_BYTES, Key

DERIVED_MAX: Final = 1024
"""How many derived keys are cached. Each opening of the database writes rows with its own key."""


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
        head = HEAD.pack(MARK, VERSION, self.number, self._derivation, nonce)
        return head + self._derived(self._derivation).encrypt(nonce, value, bound)

    def try_decrypt(self, encrypted: bytes, bound: bytes) -> bytes | None:
        """Decrypt and authenticate a value. Returns None if the value is not authentic."""
        if len(encrypted) < OVERHEAD_BYTES or encrypted[:2] != bytes((MARK, VERSION)):
            return None
        _, _, _, derivation, nonce = HEAD.unpack_from(encrypted)
        try:
            return self._derived(derivation).decrypt(nonce, encrypted[HEAD.size :], bound)
        except InvalidTag:
            return None
