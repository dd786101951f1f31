"""Deletes messages from the history, because no consumer needs them or a limit is reached."""
