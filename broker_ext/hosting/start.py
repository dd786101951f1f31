"""The steps of a start that `serve` and ``DurableBroker`` share, and the text of a failed start."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Mapping
from typing import Any

from amqtt.broker import Broker

from broker_ext.plugin.amqtt_config import honour_listeners
from storage.api.errors import StoreError
from storage.system.platform import native

logger = logging.getLogger("amqtt_durable")


def create_broker(config: Mapping[str, Any]) -> Broker:
    """Create amqtt's broker and its plugins from a completed configuration, in an event loop."""
    broker = Broker(dict(config))  # amqtt renames a key of its argument
    honour_listeners(broker, config["listeners"])
    return broker


async def start_broker(broker: Broker) -> None:
    """Start a broker. If the start fails, close the broker's plugins, which amqtt leaves open."""
    try:
        await broker.start()
    except Exception:
        with contextlib.suppress(Exception):  # do not hide the error of the start
            await broker.plugins_manager.close()
        raise


def root_cause(exc: BaseException) -> str:
    """Describe the first cause of an exception in one line.

    amqtt wraps an error once or twice. The search ends at a StoreError, whose text is written for
    people while that of its cause is not.
    """
    while exc.__cause__ is not None and not isinstance(exc, StoreError):
        exc = exc.__cause__
    if isinstance(exc, OSError) and exc.strerror:
        text = exc.strerror if exc.filename is None else f"{exc.filename}: {exc.strerror}"
    else:
        text = str(exc)
    text = " ".join(text.split())
    if not text or isinstance(exc, (KeyError, TypeError)):  # a bare key explains nothing
        return f"{type(exc).__name__} {text}".strip()
    return text


@contextlib.contextmanager
def without_startup_errors() -> Iterator[None]:
    """Keep a failed start and amqtt's traceback out of the log: the caller reports it in a line.

    The records cannot be dropped where they are made, because `amqtt -c` has no other report.
    """
    beginnings = ("Broker startup failed", "the broker does not start: ")

    def is_other_record(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith(beginnings)

    handlers = logging.getLogger().handlers
    for handler in handlers:
        handler.addFilter(is_other_record)
    try:
        yield
    finally:
        for handler in handlers:
            handler.removeFilter(is_other_record)


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files, often 1,024, because each client needs a descriptor."""
    try:
        native.raise_open_files_limit()
    except (OSError, ValueError) as exc:
        logger.info("open files stay limited to %s: %s", native.open_files_limit(), exc)
