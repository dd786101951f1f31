"""``python -m interop.bench shards``: the throughput and CPU cost of shards, against one broker."""
