"""``plugin.subscribe``: a persistent session for the program that the broker runs in."""
