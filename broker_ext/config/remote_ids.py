"""Refuses bridges and bridge sinks that would take over each other's session on a remote broker.

They would keep disconnecting each other, and the remote broker can then acknowledge and discard
their QoS 2 messages. A hub may keep the client ids of its accounts apart, and a second address may
never be used. So only the same login at the same first address is a certain conflict.
"""

from collections.abc import Hashable, Iterator

from broker_ext.config.bridges import BridgeOptions
from broker_ext.config.settings import Settings
from broker_ext.config.sinks import BridgeSettings


def refuse_shared_client_ids(settings: Settings) -> None:
    """Raise ValueError if two connections to one remote account have the same client id."""
    first: dict[Hashable, str] = {}
    for path, session in _remote_sessions(settings):
        if (other := first.setdefault(session, path)) != path:
            raise ValueError(
                f"{other} and {path} connect to the same broker with the same client id, so they "
                f"would disconnect each other and lose messages: give {path} its own client_id"
            )


def _remote_sessions(settings: Settings) -> Iterator[tuple[str, Hashable]]:
    """Yield the path of each bridge and bridge sink, and what identifies its remote session."""
    for bridge in settings.bridges:
        first = bridge.addresses[0]
        yield f"bridges.{bridge.name}", _session(bridge, f"{first}{first.resource}")
    for sink in settings.sinks:
        if isinstance(sink, BridgeSettings):
            yield f"sinks.{sink.name}", _session(sink, sink.destination)


def _session(one: BridgeOptions | BridgeSettings, address: str) -> Hashable:
    login = one.username, one.password_file, one.tls.cert_file if one.tls else ""
    return address, login, one.client_id or ("the default for", one.name)
