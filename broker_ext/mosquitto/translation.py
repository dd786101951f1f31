"""The result of translating mosquitto.conf: the new configuration, and the differences."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from broker_ext.config.validation import BindAddress
from broker_ext.mosquitto.bridge_ids import ImportedBridge
from broker_ext.mosquitto.conf import Directive


class DroppedDirective(NamedTuple):
    """A directive that is not carried over.

    directive: the line.
    reason: why the line is not carried over, or what to do instead.
    widens: whether clients could do more without the directive.
    loses: whether messages would be lost without the directive.
    """

    directive: Directive
    reason: str
    widens: bool = False
    loses: bool = False


@dataclass(slots=True)
class Translation:
    """A configuration of this broker, and what the import has to know besides.

    output: the YAML file. The files that the import creates go into the same directory.
    listeners: amqtt's listeners, by name.
    options: the options of our plugin.
    plugins: the other plugins, with their options.
    files: the content of each file that the import makes. These files may have secrets.
    expiry_s: the longest Session Expiry Interval, or None for no limit.
    database: Mosquitto's database, or None if Mosquitto has no persistence.
    verifies: says for each port whether its listener verifies user names.
    closed: the listeners that admit no client. These stay only if there is no other listener.
    bridges: the bridges that are converted.
    dropped: the directives that are not carried over.
    notes: what is carried over, but works differently here.
    """

    output: Path
    listeners: dict[str, dict[str, Any]] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    plugins: dict[str, Any] = field(default_factory=dict)
    files: dict[Path, str] = field(default_factory=dict, repr=False)
    expiry_s: int | None = None
    database: Path | None = None
    verifies: dict[int, bool] = field(default_factory=dict)
    closed: list[BindAddress] = field(default_factory=list)
    bridges: list[ImportedBridge] = field(default_factory=list)
    dropped: list[DroppedDirective] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def config(self) -> dict[str, Any]:
        """Return the content of the YAML file."""
        expiry = {"session_expiry_interval": self.expiry_s} if self.expiry_s else {}
        literal = {"expand_env": False} if "${" in str((self.listeners, self.options)) else {}
        plugins = {**self.plugins, "broker_ext.DurableSessionPlugin": self.options | literal}
        return {"listeners": self.listeners, **expiry, "plugins": plugins}

    def drop(
        self, directive: Directive, reason: str, *, widens: bool = False, loses: bool = False
    ) -> None:
        """List a directive as not carried over."""
        self.dropped.append(DroppedDirective(directive, reason, widens, loses))

    def note(self, text: str) -> None:
        """Record a difference in behaviour for the user, without duplicates."""
        if text not in self.notes:
            self.notes.append(text)

    def add_file(self, extension: str, content: str) -> str:
        """Plan a file beside the YAML. Returns its path, which is the same for the same content."""
        path = self.output.absolute().with_suffix(f".{extension}")
        number = 1
        while self.files.setdefault(path, content) != content:
            number += 1
            path = self.output.absolute().with_suffix(f".{number}.{extension}")
        return str(path)
