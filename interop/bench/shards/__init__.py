"""``python -m interop.bench shards``: what shards carry and cost, beside the unsharded broker."""
