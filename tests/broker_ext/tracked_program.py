"""A program whose login checks all fail. Prints the events that the real Sentry SDK would send.

The arguments are a folder, and the secret to use as password, token and key.
"""

import asyncio
import json
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import sentry_sdk
from amqtt.plugins.base import BaseAuthPlugin
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from broker_ext import Accepted, DurableBroker
from broker_ext.wire import Auth, Connect, Properties, Property, Reason, encode

BIND = "127.0.0.1:0"


class Printer(Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            sys.stdout.write(json.dumps(event) + "\n")


class Users(BaseAuthPlugin):
    authentication_method = "TOKEN"
    is_down = False

    @dataclass
    class Config:
        """Puts a key into the configuration."""

        signs_with: str = ""

    async def authenticate(self, *, session):
        if session.client_id == "plugin":
            self.context.logger.error("the plugin's own line")
            raise ConnectionRefusedError

    def authentication_exchange(self, **_):
        return self

    async def proceed(self, _data):
        if self.is_down:
            raise ConnectionRefusedError
        self.is_down = True
        return Accepted(b"alice")


def check(_user, _word, client_id):
    if client_id == "late":
        return True
    raise ConnectionRefusedError


def store(message):
    reading = message.payload.decode()
    raise KeyError(len(reading))


async def converse(broker, *packets):
    reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
    for packet in packets:
        writer.write(encode(packet, 5))
        await reader.read(1000)
    writer.close()


async def fail_everywhere(broker, folder):
    secret = os.environ["SECRET"].encode()

    def connect(client_id):
        return Connect(5, client_id, True, 0, b"alice", secret)

    await converse(broker, connect(b"function"))
    await converse(broker, connect(b"plugin"))
    pairs = (Property.AUTHENTICATION_METHOD, b"TOKEN"), (Property.AUTHENTICATION_DATA, secret)
    token = Properties(pairs)
    again = Auth(Reason.RE_AUTHENTICATE, token)
    await converse(broker, connect(b"token")._replace(properties=token), again)
    await broker.publish("sensors/boiler", "eighteen")
    await broker.plugin.handlers_idle()
    broker.plugin._service._amqtt_broker._topic_filtering = check
    await converse(broker, connect(b"late"))

    config = {"plugins": {"broker_ext.AttachedLogin": {}}}
    async with (
        DurableBroker(folder, bind=BIND, config=config) as server,
        DurableBroker(folder, config=config, login=check, attach=True),
    ):
        await converse(server, connect(b"attached"))


def main():
    os.environ["SECRET"] = sys.argv.pop()  # Sentry sends the arguments and this frame's variables
    folder = Path(sys.argv[1])
    logging.getLogger("amqtt_durable").setLevel(logging.INFO)
    sentry_sdk.init(
        transport=Printer(),
        auto_enabling_integrations=False,
        integrations=[LoggingIntegration(event_level=logging.INFO)],
    )
    broker = DurableBroker(
        folder / "one",
        bind=BIND,
        config={"plugins": {"__main__.Users": {"signs_with": os.environ["SECRET"]}}},
        login=check,
        log_exceptions=True,
    )
    broker.handler("readings", "sensors/#")(store)
    broker.run(fail_everywhere(broker, folder / "two"))


if __name__ == "__main__":
    main()
