"""Reads a program's connection in short turns, so that a burst of frames stalls no client."""

import asyncio
from collections.abc import Callable
from typing import Final

from storage.system.clock import SystemClock

SLICE_BYTES: Final = 1 << 14
"""This many bytes hold at most some thousand frames."""
TURN_S: Final = 0.005
"""After this time, a turn takes no further slice."""

_monotonic: Final = SystemClock().monotonic


class PacedReader:
    """Passes received bytes on, and pauses the transport while a rest waits for its turn."""

    def __init__(self, transport: asyncio.Transport, consume: Callable[[bytes], None]) -> None:
        self._transport = transport
        self._consume = consume
        self._rest = bytearray()
        self._is_paused = False

    def feed(self, data: bytes) -> None:
        """Take the bytes of ``data_received``."""
        if self._is_paused:  # TLS may still pass on what it has decrypted
            self._rest += data
        elif len(data) <= SLICE_BYTES:
            self._consume(data)
        else:
            self._rest += data
            self._is_paused = True
            self._transport.pause_reading()  # even without a rest, or uvloop reads 8 MB in a turn
            self._take_turn()

    def _take_turn(self) -> None:
        rest, transport, until_s = self._rest, self._transport, _monotonic() + TURN_S
        while rest and not transport.is_closing():
            data = bytes(rest[:SLICE_BYTES])
            del rest[:SLICE_BYTES]
            self._consume(data)
            if _monotonic() >= until_s:
                break
        asyncio.get_running_loop().call_soon(self._continue)

    def _continue(self) -> None:
        if self._transport.is_closing():
            self._rest.clear()
        elif self._rest:
            self._take_turn()
        else:
            self._is_paused = False
            self._transport.resume_reading()
