"""Marks a data directory whose sessions continue elsewhere, after `split` or `backup --move`.

Such a store looks sound. But a broker would deliver its messages a second time, and a nightly
backup would save it instead of its successor. The mark is a file and no row, so that it also covers
shards, and needs neither keys nor an upgrade of the store. The file's text names the successor.
"""

from pathlib import Path
from typing import Final

from broker_ext.system.command_lines import command
from storage.api.errors import StoreUnusable
from storage.disk.ownership import open_own
from storage.system.files import sync_directory, write_file
from storage.system.paths import exists

OUTDATED: Final = "history.outdated"


def mark_outdated(data: Path, reason: str) -> None:
    """Mark a data directory. ``reason`` continues "because". Raises OSError."""
    write_file(data / OUTDATED, f"{reason}\n".encode(errors="replace"), create=open_own)


def clear_outdated(data: Path) -> None:
    """Take a data directory back into service. Raises OSError."""
    if exists(data / OUTDATED):
        (data / OUTDATED).unlink()
        sync_directory(data)


def why_outdated(data: Path) -> str:
    """Say that a store is outdated and why, or return "". Raises StoreUnusable."""
    try:
        reason = (data / OUTDATED).read_text("utf-8", "replace")
    except FileNotFoundError, NotADirectoryError:
        return ""
    except OSError as error:
        raise StoreUnusable(str(data), f"it cannot be read: {error}") from error
    return f"this store is outdated, because {reason.strip()}"


def must_not_be_outdated(data: Path) -> None:
    """Raise StoreUnusable for a marked directory, with the way back."""
    if why := why_outdated(data):
        way_back = command("new-generation", "--data", str(data.absolute()))
        reason = (
            f"{why}. To use it anyway, without its unsent commands and without all that has "
            f"happened since, run {way_back}; nothing was changed"
        )
        raise StoreUnusable(str(data), reason)
