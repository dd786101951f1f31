"""Refuses a start at which an empty value would turn off a protection of the previous start.

A template with an unset variable gives ``acl_file: ""``, which means no ACL. Some configurations
have always had such a line, so the line alone causes only a warning. To notice the change, each
start records the paths of its protecting options in ``protections.json``, without their values.

The record is a file of the data directory, and not a state in the database:

- `--check-config` has to read the record while the broker runs.
- Each node of a cluster has its own configuration. A node must be refused before it sends its
  password to NATS, and not when it takes over.
- The supervisor of shards has no database.

Releases up to 0.7.0 neither read nor write the file.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Final

import msgspec

from broker_ext.config.review import INHERITED, ListenerOptions, OptionReview
from broker_ext.config.settings import Settings
from storage.disk.ownership import open_own, open_regular
from storage.system.files import write_file

log = logging.getLogger("amqtt_durable")

RECORD: Final = "protections.json"


def review_options(settings: Settings, listeners: ListenerOptions) -> None:
    """Warn about doubtful values. Raises ValueError if a protecting option has become empty."""
    if _is_shard(settings):
        return
    review, data = OptionReview(settings, listeners), Path(settings.data).expanduser()
    earlier = _read(data) if review.empty or review.exempting else set()
    earlier |= {path for path in review.uncovered if INHERITED + path in earlier}
    if emptied := [path for path in review.empty if _was_on(path, earlier)]:
        verb = "is" if len(emptied) == 1 else "are"
        hint = '. To exempt a listener, write a literal ""' if review.uncovered & earlier else ""
        raise ValueError(
            f"{' and '.join(emptied)} {verb} empty, but the store in {data} last ran with that "
            "protection on. Check for an unset variable. To turn a protection off, remove its line "
            f"from the configuration{hint}"
        )
    for path in review.exempting:
        if path in earlier:
            raise ValueError(
                f"{path} is empty, but the store in {data} last ran with a value there. Check for "
                "an unset variable. To turn the protection off for this listener, remove the line, "
                "start the broker once, and then add the empty value again"
            )
    for warning in review.warnings:
        log.warning("%s", warning)


def remember_protections(settings: Settings, listeners: ListenerOptions) -> None:
    """Record the protections that are on. Call this only when the start has succeeded."""
    if not _is_shard(settings):
        _write(Path(settings.data).expanduser(), OptionReview(settings, listeners).protecting)


def copy_protections(source: Path, target: Path) -> None:
    """Pass the record on to a backup or a new data directory. An existing record is kept."""
    if not (target / RECORD).exists():
        _write(target, _read(source))


def _is_shard(settings: Settings) -> bool:
    """The supervisor acts for all shards, because only the supervisor has the ``admin`` options."""
    return settings.shards is not None and settings.shards.index is not None


def _was_on(path: str, earlier: set[str]) -> bool:
    """Return whether an option, or any option inside that section, is in a record."""
    return any(one == path or one.startswith(f"{path}.") for one in earlier)


def _read(directory: Path) -> set[str]:
    try:
        with os.fdopen(open_regular(directory / RECORD), "rb") as file:
            return msgspec.json.decode(file.read(), type=set[str])
    except (FileNotFoundError, NotADirectoryError):
        return set()
    except (OSError, ValueError, msgspec.DecodeError) as error:
        log.warning("%s cannot be read, and is ignored: %s", directory / RECORD, error)
        return set()


def _write(directory: Path, paths: set[str]) -> None:
    if paths == _read(directory):
        return
    try:
        write_file(directory / RECORD, msgspec.json.encode(sorted(paths)) + b"\n", create=open_own)
    except OSError as error:  # the broker has to start on a full disk
        log.warning("%s cannot be written: %s", directory / RECORD, error.strerror)
