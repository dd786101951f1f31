"""Runs a subclass of amqtt's ``Broker``, as a host program does."""

from contextlib import asynccontextmanager

from amqtt.broker import Broker

from tests.broker_ext.access.deployment import TCP, Deployment, users, write
from tests.support.amqtt_broker import DURABLE
from tests.support.mqtt import REFUSES

OPEN = {"allow_anonymous": True}


def make(kind=Broker, access=OPEN, plugins=None, listener=TCP):
    write("passwd", users("alice", "bob"))
    ours = {DURABLE: {"data": "data", "durability": "os", "access": access, **REFUSES}}
    return kind({"listeners": {"default": listener}, "plugins": (plugins or {}) | ours})


@asynccontextmanager
async def hosting(broker):
    host = Deployment(broker)
    await broker.start()
    try:
        yield host
    finally:
        for client in host.clients:
            client.abort()
        await broker.shutdown()
