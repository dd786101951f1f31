"""``session_status`` for devices that use aiomqtt 2, which discards what a CONNACK says.

The package ``aiomqtt`` is not a dependency of the broker: install it separately.
"""

from typing import Any, Final, Self

import aiomqtt
from paho.mqtt.client import Client, ConnectFlags
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from broker_ext.client.status import SessionStatus, session_status

__all__ = ["AiomqttClient"]

if not hasattr(aiomqtt.Client, "_on_connect"):
    raise ImportError("broker_ext.client.aiomqtt needs aiomqtt 2: pip install 'aiomqtt>=2.5,<3'")

_CONNECT_MAX_S: Final = 3600
"""aiomqtt's ``timeout`` may be infinite, but a socket's may not."""


class AiomqttClient(aiomqtt.Client):
    """An ``aiomqtt.Client``, with the same arguments, that knows what became of its session.

    ``timeout`` also applies to the TCP connection and the TLS handshake, which ``aiomqtt.Client``
    limits to paho's default of 5 seconds.
    """

    _session_status: SessionStatus | None = None

    @property
    def session_status(self) -> SessionStatus:
        """What the last CONNACK said about the session. Read it inside ``async with``."""
        if self._session_status is None:
            raise RuntimeError("the broker has not accepted a connection of this client")
        return self._session_status

    async def __aenter__(self) -> Self:
        connect_s = min(self.timeout, _CONNECT_MAX_S)
        # Assign only once, because paho refuses an assignment after a lost connection.
        if connect_s > self._client.connect_timeout:  # noqa: PLR1730
            self._client.connect_timeout = connect_s
        return await super().__aenter__()

    def _on_connect(
        self,
        client: Client,
        userdata: Any,
        flags: ConnectFlags,
        reason_code: ReasonCode,
        properties: Properties | None = None,
    ) -> None:
        self._session_status = None if reason_code.is_failure else session_status(flags, properties)
        super()._on_connect(client, userdata, flags, reason_code, properties)
