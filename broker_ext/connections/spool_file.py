"""An encrypted temporary file for one incoming packet.

The operating system deletes the file when the process ends, even after a kill. The key is only in
memory, so the freed disk blocks reveal no payload.

The package ``cryptography`` takes 6 MB of memory, and most brokers never need a temporary file. So
the first write imports the package, outside the event loop.
"""

import errno
import os
import tempfile
from contextlib import suppress
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

if find_spec("cryptography") is None:  # fail at the start, and not at the first large upload
    raise ModuleNotFoundError("No module named 'cryptography'", name="cryptography")

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12


class SpoolFile:
    """A sequence of encrypted records. The first ``append`` creates the file.

    The methods block, so call them outside the event loop, one at a time.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file: IO[bytes] | None = None
        self._record_sizes: list[int] = []

    @cached_property
    def _cipher(self) -> AESGCM:
        try:
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415
        except ImportError as error:  # for example, no file descriptor is free
            raise OSError(errno.EIO, f"cannot import cryptography: {error}") from error
        return AESGCM(os.urandom(KEY_BYTES))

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
        if self._file is None or not self._record_sizes:
            return []
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415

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
