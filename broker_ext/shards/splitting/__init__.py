"""`split`: a stopped store becomes N shards, or N shards become a multiple of N.

Each new shard is built from one store of the source, and gets a *portion* of it.

    directories    the steps of a split, and what is refused
    source         a store of the source: its private copy, upgraded and checked
    placement      which of a store's new shards gets what
    groups         the records and backlogs of shared subscriptions
    shard_builder  builds the store of one new shard
"""
