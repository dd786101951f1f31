"""The shared log: its records, and how a shard reads, writes and keeps its position in the log."""
