"""`split` divides a stopped store into N shards, or N shards into a multiple of N.

Each new shard is built from a part of exactly one source store.

    directories    checks the directories, and runs the steps of a split
    source         copies, upgrades and checks a source store
    placement      decides which new shard gets each client
    groups         divides the records and backlogs of shared subscriptions
    shard_builder  builds the store of one new shard
"""
