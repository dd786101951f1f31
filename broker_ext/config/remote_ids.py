"""Refuses bridges and bridge sinks that would take over each other's session on a remote broker.

They would keep disconnecting each other, and the remote broker can then acknowledge and discard
their QoS 2 messages. A hub may keep the client ids of its accounts apart, and a second address may
never be used. So only the same login at the same first address is a certain conflict.
"""

from collections.abc import Hashable, Iterator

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
    bridges = [
        (f"bridges.{one.name}", one, str(one.addresses[0]) + one.addresses[0].resource)
        for one in settings.bridges
    ]
    sinks = [
        (f"sinks.{one.name}", one, one.destination)
        for one in settings.sinks
        if isinstance(one, BridgeSettings)
    ]
    for path, one, address in (*bridges, *sinks):
        client_id = one.client_id or ("the default for", one.name)
        login = one.username, one.password_file, one.tls.cert_file if one.tls else ""
        yield path, (address, login, client_id)
