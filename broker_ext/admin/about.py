"""The operation ``about``, which reports the broker's version and uptime."""

from functools import cache

from broker_ext.admin import responses
from broker_ext.admin.declaration import OperationContext


async def about(parts: OperationContext) -> responses.About:
    """Get the broker's version, uptime and data directory. A standby answers for itself."""
    uptime_s = int(parts.broker.clock.monotonic() - parts.started_s)
    data = str(parts.broker.settings.commands_data)
    return {"version": release(), "uptime_s": uptime_s, "data": data}


@cache
def release() -> str:
    """Return the version of this package."""
    from importlib.metadata import version  # noqa: PLC0415 - would slow down the start

    return version("amqtt-durable")
