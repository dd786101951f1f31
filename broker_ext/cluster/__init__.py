"""Several nodes with one broker's sessions; ``node`` is this one, and storage.log is shared."""
