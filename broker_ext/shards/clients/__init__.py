"""Accepts clients at any shard, and takes each client to the shard that owns its client id."""
