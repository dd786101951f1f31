"""The path of a message through the shared log, from its publisher to sessions and groups."""
