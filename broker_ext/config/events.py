"""Validates the option ``receipts``. ``broker_ext.events`` publishes the receipts."""

from collections.abc import Iterable

from broker_ext.wire import is_reserved, valid_filter


def receipt_filters(names: Iterable[str]) -> tuple[str, ...]:
    """Read ``receipts`` of the configuration. Raises ValueError."""
    for name in names:
        if not valid_filter(name.encode()) or "\0" in name:
            raise ValueError(
                f"receipts has {name!r}, which is not a valid topic filter [MQTT-4.7.1]"
            )
        if is_reserved(name.encode()):  # a receipt for a receipt would never end
            raise ValueError(f"receipts has {name!r}; reserved topics get no receipts")
    return tuple(dict.fromkeys(names))
