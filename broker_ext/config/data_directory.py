"""The default data directory, which the commands and ``DurableBroker`` share."""

import os
from pathlib import Path
from typing import Final

DEFAULT_DATA: Final = Path("amqtt-durable-data")
DATA_VARIABLE: Final = "AMQTT_DURABLE_DATA"


def default_data() -> Path:
    """Return the data directory to use if neither an argument nor a file names a directory."""
    return Path(os.environ.get(DATA_VARIABLE) or DEFAULT_DATA).expanduser()
