"""``python -m interop.bench everyday`` and ``waiting``: traffic far below saturation."""
