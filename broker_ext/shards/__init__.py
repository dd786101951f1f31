"""Shards: several brokers with a store each, which clients see as one broker.

A shard owns the sessions whose client ids hash to it (``home``). Every message goes through one
JetStream stream, the *shared log*, which all shards read in the same order. So there is one
namespace and one order, and no shard knows the subscriptions of another.
"""
