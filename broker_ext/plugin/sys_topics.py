"""Supplies amqtt's ``$SYS`` plugin with its metrics.

That plugin counts packets by handling an event for each packet, which costs several times as much
as the message itself. So these events are muted. The broker counts instead, and sets the plugin's
metrics before each broadcast.
"""

import contextlib
from typing import Any, Final

from amqtt.events import BrokerEvents, MQTTEvents
from amqtt.plugins.sys import broker as amqtt_sys

from broker_ext.admin.session_scan import is_session
from broker_ext.broker import Broker
from broker_ext.connections.connection_set import Traffic
from broker_ext.plugin.amqtt_plugins import Plugins
from broker_ext.plugin.requires import check
from storage.api.errors import StoreError

RECOUNT_S_PER_SESSION: Final = 0.001
"""Counting reads each stored session, so 100,000 of them are counted only every 100 seconds."""

_COUNTED: Final = (
    MQTTEvents.PACKET_RECEIVED,
    MQTTEvents.PACKET_SENT,
    BrokerEvents.CLIENT_CONNECTED,
    BrokerEvents.CLIENT_DISCONNECTED,
)


def supply_sys_plugins(broker: Broker, plugins: Plugins) -> None:
    """Take over the counting for each ``$SYS`` plugin that does not override its event handlers."""
    stock = amqtt_sys.BrokerSysPlugin
    handlers = [f"on_{event}" for event in _COUNTED]
    for plugin in plugins.all:
        if all(getattr(type(plugin), name, None) is getattr(stock, name) for name in handlers):
            check("BrokerSysPlugin", plugin)
            plugins.mute(plugin, _COUNTED)
            plugin.broadcast_dollar_sys_topics = _Supplier(broker, plugins, plugin).broadcast


class _Supplier:
    """Fills in the metrics of one ``$SYS`` plugin before each broadcast."""

    def __init__(self, broker: Broker, plugins: Plugins, plugin: Any) -> None:
        self._broker = broker
        self._plugins = plugins
        self._plugin = plugin
        self._traffic = broker.connection_set.traffic = broker.connection_set.traffic or Traffic()
        self._stored = 0
        self._recount_s = 0.0

    def broadcast(self) -> None:
        self._plugins.spawn(self._broadcast())

    async def _broadcast(self) -> None:
        broker, traffic = self._broker, self._traffic
        if broker.clock.monotonic() >= self._recount_s:
            with contextlib.suppress(StoreError):  # the last count is better than no $SYS
                self._stored = await self._count_stored()
            self._recount_s = broker.clock.monotonic() + self._stored * RECOUNT_S_PER_SESSION
        if broker.registry.stopping:
            return
        connected = broker.registry.owners.values()
        offline = self._stored - sum(session.durable for session in connected)
        self._plugin._stats |= {
            amqtt_sys.STAT_BYTES_RECEIVED: traffic.bytes_received,
            amqtt_sys.STAT_BYTES_SENT: traffic.bytes_sent,
            amqtt_sys.STAT_MSG_RECEIVED: traffic.packets_received,
            amqtt_sys.STAT_MSG_SENT: traffic.packets_sent,
            amqtt_sys.STAT_PUBLISH_RECEIVED: traffic.publishes_received,
            amqtt_sys.STAT_PUBLISH_SENT: traffic.publishes_sent,
            amqtt_sys.STAT_CLIENTS_CONNECTED: len(connected),
            amqtt_sys.STAT_CLIENTS_DISCONNECTED: max(offline, 0),
        }
        type(self._plugin).broadcast_dollar_sys_topics(self._plugin)

    async def _count_stored(self) -> int:
        """Count persistent sessions, without groups, sinks and records of deleted sessions."""
        count, after = 0, None
        while page := await self._broker.store.consumers(after):
            count += sum([await is_session(self._broker, one) for one in page])
            after = page[-1].client_id
        return count
