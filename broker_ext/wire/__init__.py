"""The sans-I/O codec for MQTT 3.1, 3.1.1 and 5. It imports neither asyncio nor the broker.

To read, create one `Decoder` per connection, `feed` it the received bytes, and check `error` after
each call. To write, call `encode`, or assemble frequent packets with helpers such as
`publish_head`.

``broker_ext.wire`` exports every public name of its modules.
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
