"""The data directory in which the broker's control socket is expected."""

import logging
from contextlib import suppress
from pathlib import Path

from broker_ext.config.yaml_file import our_options, read_config

log = logging.getLogger("amqtt_durable.program")


class BrokerLocation:
    """Follows a broker that is restarted with another ``data``.

    Otherwise a broker on a new directory would acknowledge readings that no handler subscribes to.

    file: the configuration file, unless an argument of the program names the directory.
    """

    def __init__(self, data: str, file: Path | None) -> None:
        self.data = Path(data).expanduser().absolute()
        self._configured = data
        self._file = file and file.expanduser().absolute()
        self._modified_ns: int | None = None

    def follow_file(self) -> bool:
        """Take ``data`` from the file again, and return whether the option has changed.

        Call this only if no broker runs on ``data``, because an edit takes effect at a restart.
        """
        data = self._edited_options().get("data")
        if not (data and isinstance(data, str)) or data == self._configured:
            return False
        log.warning("in %s, data has changed from %r to %r", self._file, self._configured, data)
        self._configured, self.data = data, Path(data).expanduser().absolute()
        return True

    def _edited_options(self) -> dict[str, object]:
        """Read each version of the file only once, because reading may log warnings."""
        with suppress(OSError, ValueError):  # the broker's start reports a bad file
            if self._file and (modified_ns := self._file.stat().st_mtime_ns) != self._modified_ns:
                options = our_options(read_config(self._file))
                self._modified_ns = modified_ns
                return options
        return {}
