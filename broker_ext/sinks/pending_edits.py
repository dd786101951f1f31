"""Keeps a reload from applying half of an edit (P24).

A reload reads a sink's credentials, but its filters change only at a start. If both were edited,
the new account would get the backlog of filters that were never meant for it.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from yaml import FullLoader

from broker_ext.config.sinks import SinkSettings
from broker_ext.config.yaml_file import our_options, read_config
from storage.system.clock import SystemClock
from storage.system.paths import is_file

if TYPE_CHECKING:
    from broker_ext.sinks.destination import Destination


class _WrittenSink(NamedTuple):
    """A sink in the configuration file.

    options: all but the filters. A renamed sink is recognized by them.
    """

    filters: set[str]
    options: dict[object, object]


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
        self._at_start = (self._read_sinks() if sinks else None) or {}

    def refusals(self) -> dict[str, str]:
        """Return an error message for each sink that has new credentials and is losing a filter."""
        if not self._at_start or (written := self._read_sinks()) is None:
            return {}
        return {
            one.name: f"sink {one.name!r} keeps its previous credentials and certificates, because "
            f"{self._file} is invalid or no longer has all of the sink's filters: restart the "
            "broker to apply both changes together"
            for one in self._sinks
            if self._loses_filter(one.name, written) and self._has_new_account(one)
        }

    def _loses_filter(self, name: str, written: dict[str, _WrittenSink]) -> bool:
        if (before := self._at_start.get(name)) is None:
            return False
        return not any(
            before.filters <= one.filters and (other == name or one.options == before.options)
            for other, one in written.items()
        )

    def _has_new_account(self, sink: SinkSettings) -> bool:
        from broker_ext.sinks.sink import sender_of  # noqa: PLC0415 - only with sinks

        try:
            return sender_of(sink, SystemClock()).account != self._senders[sink.name].account
        except ValueError:  # the reload reports the unusable file
            return False

    def _read_sinks(self) -> dict[str, _WrittenSink] | None:
        """Return the sinks by name, or None without a file. An invalid file has no sinks."""
        if self._file is None or not is_file(self._file):  # a pipe can be read only once
            return None
        sinks = None
        with suppress(ValueError):
            sinks = our_options(read_config(self._file, FullLoader, expands=False)).get("sinks")
        found = {}
        for name, options in sinks.items() if isinstance(sinks, dict) else ():
            match options:
                case {"filters": filters, **others}:
                    written = filters if isinstance(filters, list) else [filters]
                    found[str(name)] = _WrittenSink(set(map(str, written)), others)
        return found
