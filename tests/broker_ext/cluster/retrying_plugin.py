"""An amqtt plugin with a handler, which fails while the file ``bad`` exists."""

import sys
from contextlib import suppress
from pathlib import Path

from amqtt.plugins.base import BasePlugin

from broker_ext import DurableSessionPlugin


def store(message):
    if Path("bad").exists():
        raise KeyError
    sys.stderr.write(f"handled {message.payload.decode()}\n")


class Retrying(BasePlugin):
    async def on_broker_pre_start(self):
        with suppress(RuntimeError):  # only shard 0 runs handlers
            DurableSessionPlugin.of(self.context).handler("app", "t", retry=["1h"])(store)
