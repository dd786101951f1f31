"""Keeps a reload from applying half of an edit (P24).

A reload reads a sink's credentials, but its filters change only at a start. If both were edited,
the new account would get the backlog of filters that were never meant for it.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from yaml import FullLoader

from broker_ext.config.sinks import SinkSettings
from broker_ext.config.yaml_file import our_options, read_config
from storage.system.clock import SystemClock
from storage.system.paths import is_file

if TYPE_CHECKING:
    from broker_ext.sinks.destination import Destination


class PendingEdits:
    """Compares the sinks' filters in the configuration file with those that it had at the start.

    The running filters would not do, because a program's arguments can override the file.

    senders: the senders of the sinks, by name.
    """

    def __init__(
        self, file: Path | None, sinks: Sequence[SinkSettings], senders: Mapping[str, Destination]
    ) -> None:
        self._file = file
        self._sinks = sinks
        self._senders = senders
        self._at_start = (self._read_filters() if sinks else None) or {}

    def refusals(self) -> dict[str, str]:
        """Return an error message for each sink that has new credentials and is losing a filter."""
        if not self._at_start or (written := self._read_filters()) is None:
            return {}
        return {
            one.name: f"sink {one.name!r} keeps its previous credentials and certificates, because "
            f"{self._file} is invalid or no longer has all of the sink's filters: restart the "
            "broker to apply both changes together"
            for one in self._sinks
            if self._at_start.get(one.name, set()) - written.get(one.name, set())
            and self._has_new_account(one)
        }

    def _has_new_account(self, sink: SinkSettings) -> bool:
        from broker_ext.sinks.sink import sender_of  # noqa: PLC0415 - only with sinks

        try:
            return sender_of(sink, SystemClock()).account != self._senders[sink.name].account
        except ValueError:  # the reload reports the unusable file
            return False

    def _read_filters(self) -> dict[str, set[str]] | None:
        """Return the filters by sink, or None without a file. An invalid file has no filters."""
        if self._file is None or not is_file(self._file):  # a pipe can be read only once
            return None
        sinks = None
        with suppress(ValueError):
            sinks = our_options(read_config(self._file, FullLoader, expands=False)).get("sinks")
        filters = {}
        for name, options in sinks.items() if isinstance(sinks, dict) else ():
            match options:
                case {"filters": [*written]}:
                    filters[str(name)] = set(map(str, written))
                case {"filters": written}:
                    filters[str(name)] = {str(written)}
        return filters
