"""An encrypted temporary file for one incoming packet.

The operating system deletes the file when the process ends, even after a kill. The key is only in
memory, so the freed disk blocks reveal no payload.
"""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12


class SpoolFile:
    """A sequence of encrypted records. The first ``append`` creates the file.

    The methods block, so call them outside the event loop, one at a time.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._cipher = AESGCM(os.urandom(KEY_BYTES))
        self._file: IO[bytes] | None = None
        self._record_sizes: list[int] = []

    def append(self, pieces: list[bytes]) -> None:
        """Add all pieces, or raise OSError and add none.

        After an error, the earlier pieces can still be read. Do not append again, because that
        would reuse a nonce.
        """
        if self._file is None:
            self._file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115
        sizes = []
        for number, piece in enumerate(pieces, len(self._record_sizes)):
            record = self._cipher.encrypt(number.to_bytes(NONCE_BYTES), piece, None)
            if self._file.write(record) != len(record):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            sizes.append(len(record))
        self._record_sizes += sizes

    def read(self) -> list[bytes]:
        """Return all pieces. Raises OSError, also if the file is damaged."""
        if self._file is None:
            return []
        self._file.seek(0)
        try:
            return [
                self._cipher.decrypt(number.to_bytes(NONCE_BYTES), self._file.read(size), None)
                for number, size in enumerate(self._record_sizes)
            ]
        except InvalidTag as error:
            raise OSError(errno.EIO, "a temporary file is damaged") from error

    def close(self) -> None:
        """Delete the file."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):  # a late write error concerns data that is no longer needed
                file.close()
