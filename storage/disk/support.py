"""What each backend supports. This module imports neither ``lmdb`` nor ``sqlite3``."""

from pathlib import Path
from typing import Final

from storage.api.errors import StoreUnusable
from storage.system.platform import native

DEFAULT_PAGE_BYTES: Final = 4096
PAGE_SIZES: Final = (1024, DEFAULT_PAGE_BYTES)
"""The page sizes that a SQLite store can be given (storage.disk.page_size)."""


def require_lmdb(directory: Path) -> None:
    """Raise StoreUnusable on Windows. Call this before importing ``lmdb``."""
    if not native.HAS_LMDB:
        reason = "the LMDB store does not run on Windows: use the SQLite store"
        raise StoreUnusable(str(directory), reason)
