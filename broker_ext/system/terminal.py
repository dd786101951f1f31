"""Reads single key presses, and sets the encoding of standard streams, on POSIX and Windows."""

import io
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event
from typing import Final

KEY_POLL_S: Final = 0.05


def use_utf8_in_pipes() -> None:
    """Make redirected standard streams UTF-8 on Windows, as its console is.

    Python would use the ANSI code page, which cannot encode most topics and client ids.
    """
    if sys.platform == "win32":
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)


def is_interactive() -> bool:
    """Return whether both input and output are a terminal. Under pythonw, there are no streams."""
    return all(
        stream is not None and not stream.closed and stream.isatty()
        for stream in (sys.stdin, sys.stdout)
    )


@contextmanager
def keyboard() -> Iterator[Callable[[float], bytes]]:
    """Yield a function that waits at most some seconds, and returns the keys that were pressed.

    The function raises EOFError when the terminal is gone.
    """
    if sys.stdin is None or not sys.stdin.isatty():
        yield _no_keys
    else:
        with _terminal_keys() as read:
            yield read


def _no_keys(timeout_s: float) -> bytes:
    # Wait only briefly, because Ctrl+C does not interrupt this wait on Windows.
    Event().wait(min(timeout_s, KEY_POLL_S))
    return b""


if sys.platform == "win32":
    import msvcrt

    @contextmanager
    def _terminal_keys() -> Iterator[Callable[[float], bytes]]:
        yield lambda timeout_s: msvcrt.getch() if msvcrt.kbhit() else _no_keys(timeout_s)

else:
    import os
    import select
    import termios
    import tty

    @contextmanager
    def _terminal_keys() -> Iterator[Callable[[float], bytes]]:
        fd = sys.stdin.fileno()

        def read(timeout_s: float) -> bytes:
            if not select.select([fd], [], [], timeout_s)[0]:
                return b""
            if typed := os.read(fd, 100):
                return typed
            raise EOFError

        before = termios.tcgetattr(fd)
        try:
            tty.setcbreak(fd)
            yield read
        finally:
            termios.tcsetattr(fd, termios.TCSAFLUSH, before)
