"""Keeps a forked child of the host program from holding on to what belongs to the broker.

``multiprocessing`` may fork without ``exec``, so a child inherits every descriptor and signal
handler. After a kill of the broker, such a child would keep the data directory locked and the ports
bound. A device would not notice that the broker has closed its connection.
"""

import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from weakref import WeakSet

CALLED_IN_CHILD: Final[set[Callable[[], object]]] = set()
"""The functions that a forked child calls before it continues."""
CLOSED_IN_CHILD: Final[WeakSet[socket.socket]] = WeakSet()
"""The sockets whose descriptors a forked child closes. The parent's sockets are not affected."""

if sys.platform != "win32":
    _forking_thread: Final = threading.local()

    def _block_sigterm() -> None:
        """Delay SIGTERM, because Python discards a signal that a child gets during the fork."""
        if CALLED_IN_CHILD:
            _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def _restore_signal_mask() -> None:
        if (mask := vars(_forking_thread).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _clean_up_child() -> None:
        try:
            while CALLED_IN_CHILD:
                CALLED_IN_CHILD.pop()()
            for inherited in CLOSED_IN_CHILD:
                with suppress(OSError):  # the socket was already closed
                    os.close(inherited.detach())  # ``close`` waits while uvloop uses the socket
        finally:
            _restore_signal_mask()

    os.register_at_fork(
        before=_block_sigterm, after_in_parent=_restore_signal_mask, after_in_child=_clean_up_child
    )
