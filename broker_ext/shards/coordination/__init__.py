"""How a shard starts and stops, watches the other shards, and continues when one fails."""
