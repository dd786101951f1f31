"""Turns the stored ids of groups, sinks, bridges and parked backlogs into operators' names."""

from typing import Final

from broker_ext.broker import Broker
from broker_ext.config.bridges import BRIDGE_PREFIX
from broker_ext.history.parked import parked_name
from broker_ext.metrics.events import text_of
from storage.api import GROUP, SINK_PREFIX, LostBacklog
from storage.topics.filters import is_shared

DELETED_GROUP: Final = b"$share/(deleted)"


def group_name(loss: LostBacklog) -> bytes | None:
    """Return the shared subscription that was recorded with the loss of a deleted group."""
    return next((one for one, _ in loss.filters if is_shared(one)), None)


def group_names(broker: Broker) -> dict[bytes, bytes]:
    """Return the name of each shared subscription, by the id of its record."""
    groups = broker.groups.groups.items()
    return {group.record.client_id: name for name, group in groups if group.durable}


def display_name(broker: Broker, client_id: bytes) -> str:
    """Return the client id, or the name of the sink, bridge or group, for a stored id."""
    if client_id.startswith(GROUP):
        past = (group_name(one) for one in broker.losses.recent if one.client_id == client_id)
        name = group_names(broker).get(client_id) or next(filter(None, past), DELETED_GROUP)
        return text_of(name)
    if (parked := parked_name(client_id)) is not None:
        return f"{parked[0]} (parked {parked[1]})"
    return text_of(client_id.removeprefix(SINK_PREFIX).removeprefix(BRIDGE_PREFIX))
