"""The client ids of a bridge: at the remote broker, and of its session in mosquitto.db.

By default, both ids contain the host name of Mosquitto's machine. The import may run under another
host name than a container or an old machine had, so the name is looked up in the database.
"""

import socket
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from broker_ext.config.bridges import BridgeOptions, bridges_settings
from broker_ext.mosquitto.conf import Directive

_LOCAL: Final = "local."
"""Mosquitto puts this before the remote client id to name a bridge's local session."""


@dataclass(frozen=True, slots=True)
class ImportedBridge:
    """A bridge that is converted. Methods raise ValueError.

    name: the bridge's name in the new configuration.
    directives: the bridge's lines in mosquitto.conf, by name.
    options: the bridge's entry in the YAML.
    """

    name: str
    directives: Mapping[str, Directive]
    options: dict[str, Any]

    @property
    def connection(self) -> str:
        """The bridge's name in Mosquitto."""
        return self.directives["connection"].words()[0]

    @property
    def local_id(self) -> str:
        """The client id of the bridge's session in mosquitto.db."""
        given = self.directives.get("local_clientid")
        return given.text() if given else f"{_LOCAL}{self.options['client_id']}"

    @property
    def depends_on_host(self) -> bool:
        """Whether both client ids contain the name of Mosquitto's host."""
        return not {"remote_clientid", "local_clientid"} & self.directives.keys()

    def checked(self) -> BridgeOptions:
        """Return the options as the broker will read them."""
        try:
            return bridges_settings({self.name: self.options})[0]
        except ValueError as error:
            raise ValueError(f"{self.directives['connection']}: {error}") from None

    def set_host(self, host: str | None = None) -> None:
        """Set the remote client id, and the state topics that contain the client id.

        host: the name of Mosquitto's host, or None for this machine's name.
        """
        given = self.directives.get("remote_clientid")
        client_id = given.text() if given else f"{host or socket.gethostname()}.{self.connection}"
        self.options["client_id"] = client_id
        if "notification_topic" not in self.directives:
            for option in self.options.keys() & {"state_topic", "local_state_topic"}:
                self.options[option] = f"$SYS/broker/connection/{client_id}/state"

    def find_host(self, stored_ids: Collection[str]) -> None:
        """Take the host's name from the bridge's session, if there is one.

        stored_ids: the local client ids in the database that no other bridge has.
        """
        suffix = f".{self.connection}"
        found = sorted(one.removeprefix(_LOCAL) for one in stored_ids if one.endswith(suffix))
        if self.local_id in stored_ids or not found:
            return
        if len(found) > 1:
            raise ValueError(
                f"{self.directives['connection']}: the database has sessions of this bridge from"
                " several hosts. Add a remote_clientid with the one that was used last:"
                f" {', '.join(map(repr, found))}"
            )
        self.set_host(found[0].removesuffix(suffix))


def by_local_id(
    bridges: Collection[ImportedBridge], stored_ids: Iterable[bytes]
) -> dict[bytes, BridgeOptions]:
    """Return each bridge by the client id of its session in mosquitto.db.

    bridges: the bridges. Their options are updated with the host name found in the database.
    stored_ids: the client ids in the database. They are read only if a host's name is needed.
    Raises ValueError.
    """
    if unsure := [bridge for bridge in bridges if bridge.depends_on_host]:
        free = {one.decode() for one in stored_ids if one.startswith(_LOCAL.encode())}
        free -= {bridge.local_id for bridge in bridges if not bridge.depends_on_host}
        # Longest name first, because the id of a bridge "a.b" also ends with ".b".
        for bridge in sorted(unsure, key=lambda bridge: -len(bridge.connection)):
            bridge.find_host(free)
            free.discard(bridge.local_id)
    return {bridge.local_id.encode(): bridge.checked() for bridge in bridges}
