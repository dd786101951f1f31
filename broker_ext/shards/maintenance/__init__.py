"""Backup, restore and other work on the files of the shards and of the shared log."""
