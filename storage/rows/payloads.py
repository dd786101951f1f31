"""One copy in memory of each large payload that is read from a store.

The devices of a fleet read the same firmware at different times, and each keeps the payload until
its socket has drained. This table gives all readers the same object. Payloads are compared by
content, so the table is never stale, and one table serves all stores and threads of a process.

``bytes`` cannot be referenced weakly. The reference count shows instead that only the table still
has a payload. A wrong count could cost memory, but never gives a wrong payload.
"""

from sys import getrefcount
from threading import Lock
from typing import Final

SWEEP_BYTES: Final = 2 << 20
"""Unused payloads are released each time this many bytes have been added."""


class SharedPayloads:
    """The large payloads that readers still use, by checksum."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._payloads: dict[int, bytes] = {}
        self._added_bytes = 0

    def share(self, stored: memoryview, checksum: int) -> bytes:
        """Return a payload as bytes, without a copy if an equal payload is in use."""
        known = self._payloads.get(checksum)
        # startswith compares many times faster than a memoryview does
        if known is not None and len(known) == len(stored) and known.startswith(stored):
            return known
        self._added_bytes += len(stored)
        if self._added_bytes >= SWEEP_BYTES:
            self.release_unused()
        payload = bytes(stored)
        with self._lock:
            self._payloads[checksum] = payload
        return payload

    def release_unused(self) -> None:
        """Forget the payloads that no reader has any more."""
        probe = {0: object()}
        unused = getrefcount(probe[0])  # depends on the interpreter
        with self._lock:
            self._added_bytes = 0
            for checksum in list(self._payloads):
                if getrefcount(self._payloads[checksum]) <= unused:
                    del self._payloads[checksum]


PAYLOADS: Final = SharedPayloads()
