"""Finds out whether a remote broker that sends no CONNACK lacks MQTT 5 or ``try_private``.

amqtt may not answer an MQTT 5 CONNECT, and RabbitMQ closes the connection at ``try_private``.
But an overloaded broker, or a proxy whose broker is down, does the same. So a feature counts as
refused only if the remote broker answers without it, and then again does not answer with it.

Both questions are *probes*: CONNECTs that a broker has to refuse. A probe has no client id,
credentials or will, so it cannot take over, read or delete a session. It also waits for no login
check or store, which may have been what delayed the bridge's own CONNECT.
"""

from typing import Final, NamedTuple

from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.dialler import Dialler
from broker_ext.bridges.errors import BridgeError
from broker_ext.bridges.handshake import UNKNOWN_VERSION, Feature, protocol_feature
from broker_ext.config.bridges import RemoteAddress
from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.connections.dialling_bridge import PROBE
from broker_ext.wire import Connack, Connect, Properties, Property, Reason
from broker_ext.wire.reasons import TEMPORARY_REFUSALS, return_code

_UNKNOWN_METHOD: Final = Properties(((Property.AUTHENTICATION_METHOD, b"version-check"),))
"""MQTT 5 permits an empty client id, but not an unknown authentication method [MQTT5-4.12.0-1]."""
_UNAVAILABLE: Final = frozenset({*TEMPORARY_REFUSALS, return_code(Reason.SERVER_UNAVAILABLE)})


class RefusedFeature(NamedTuple):
    """What the probes have found.

    is_certain: a CONNACK has refused the feature. Otherwise there was no answer.
    """

    feature: Feature
    is_certain: bool


class FeatureProbe:
    """Probes the addresses of one bridge or bridge sink.

    timeout_s: as for ``Dialler.connected``.
    """

    def __init__(self, connection_set: ConnectionSet, dialler: Dialler, timeout_s: float) -> None:
        self._connection_set = connection_set
        self._dialler = dialler
        self._timeout_s = timeout_s
        self._supported: set[tuple[RemoteAddress, Feature | None]] = set()

    def note_answer(self, address: RemoteAddress, connect: Connect, connack: Connack) -> None:
        """Note that an address has understood a CONNECT. Its later silence is then an outage."""
        if connack.reason not in UNKNOWN_VERSION | _UNAVAILABLE:
            self._supported.add((address, protocol_feature(connect)))

    async def find_refused(
        self, address: RemoteAddress, unanswered: Connect
    ) -> RefusedFeature | None:
        """Return the feature because of which a CONNECT got no CONNACK, or None."""
        feature = protocol_feature(unanswered)
        if feature is None or (address, feature) in self._supported:
            return None
        plain = PROBE._replace(version=min(unanswered.version, 4))
        if feature is Feature.MQTT_5:
            featured = plain._replace(version=5, properties=_UNKNOWN_METHOD)
        else:
            featured = plain._replace(is_bridge=True)
        try:
            control = await self._ask(address, plain)
            if control is None or control.reason in _UNAVAILABLE:
                return None
            answer = await self._ask(address, featured)
        except BridgeError:
            return None
        if answer is None or answer.reason in UNKNOWN_VERSION:
            return RefusedFeature(feature, is_certain=answer is not None)
        self.note_answer(address, featured, answer)
        return None

    async def _ask(self, address: RemoteAddress, probe: Connect) -> Connack | None:
        """Return the answer to a probe, or None. Raises BridgeError if it cannot be sent."""
        connection = BridgeConnection(self._connection_set, probe, self._timeout_s)
        try:
            async with self._dialler.connected(address, connection, self._timeout_s) as connack:
                return connack
        except BridgeError:
            if not connection.lacks_connack:
                raise
            return None
