"""Refuses the LMDB store on a system that cannot run it, and so lacks the package ``lmdb``."""

from __future__ import annotations

from pathlib import Path

from storage.api.errors import StoreUnusable
from storage.system.platform import native


def require_lmdb(directory: Path) -> None:
    """Raise StoreUnusable on Windows. Call this before importing ``lmdb``."""
    if not native.HAS_LMDB:
        reason = "the LMDB store does not run on Windows: use the SQLite store"
        raise StoreUnusable(str(directory), reason)
