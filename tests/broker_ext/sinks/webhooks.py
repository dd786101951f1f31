"""Webhook configurations, destinations and messages."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from broker_ext.config.sinks import WebhookSettings
from broker_ext.sinks.outgoing import Outgoing
from broker_ext.sinks.webhook import Webhook
from storage.api import Entry
from tests.broker_ext.sinks.receiver import Receiver, answering
from tests.support.clock import ManualClock
from tests.support.mqtt import running

NOW_MS = 1_700_000_000_000


def hook(receiver: Receiver, **options: Any) -> tuple[WebhookSettings, ...]:
    settings = {"name": "alerts", "filters": ("alerts/#",), "url": receiver.url, "body": "raw"}
    return (WebhookSettings(**(settings | options)),)


@asynccontextmanager
async def with_endpoint(*answers, backend=None, settings=None, **options):
    """Run a broker with a webhook, and the webhook's endpoint."""
    async with (
        answering(*answers) as receiver,
        running(backend, sinks=hook(receiver, **options), **(settings or {})) as broker,
    ):
        yield broker, receiver


def bodies(receiver: Receiver) -> list[bytes]:
    return [request.body for request in receiver.requests]


def outgoing(payload: bytes = b"hot", **fields: Any) -> Outgoing:
    attempt = fields.pop("attempt", 1)
    entry = Entry(7, fields.pop("topic", b"alerts/a"), payload, fields.pop("qos", 1), **fields)
    return Outgoing(17, "gen-7", attempt, NOW_MS - 5, entry, 12)


@asynccontextmanager
async def webhook(
    url: str, *, clock: ManualClock | None = None, **options: Any
) -> AsyncIterator[Webhook]:
    settings = WebhookSettings(name="alerts", filters=("alerts/#",), url=url, **options)
    sender = Webhook(settings, clock or ManualClock(NOW_MS))
    sender.read_files()
    await sender.open(lambda: None, "")
    try:
        yield sender
    finally:
        await sender.close()
