"""Sans-io MQTT codec: bytes <-> packets. No sockets, no asyncio, and nothing of ours imported.

Reading: one `Decoder` for each connection, `feed` it what arrived, look at `error` after each
call. Writing: `encode` any packet, or put the common ones together from the helpers beside it.

``broker_ext.wire`` has every public name of these modules.
"""

# ruff: noqa: F403
from broker_ext.wire.bodies import *
from broker_ext.wire.decoder import *
from broker_ext.wire.errors import *
from broker_ext.wire.fields import *
from broker_ext.wire.names import *
from broker_ext.wire.packets import *
from broker_ext.wire.properties import *
from broker_ext.wire.reasons import *
