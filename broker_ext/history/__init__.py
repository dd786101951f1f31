"""How consumers read the history: readers, cursors, stored records and the resume check."""

import broker_ext


def __getattr__(name: str) -> object:
    """Keep an import path of the first release."""
    if name in {"History", "HistoryMessage", "HistorySubscription"}:
        return getattr(broker_ext, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
