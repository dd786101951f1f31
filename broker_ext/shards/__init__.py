"""Shards: several brokers with a store each, which clients see as one broker.

A shard owns the sessions whose client ids hash to it (``home``). Every message goes through one
JetStream stream, the *shared log*, which all shards read in the same order. So there is one
namespace and one order, and no shard knows the subscriptions of another.

    shard         makes the parts of one shard
    directory     the data directory of a sharded broker
    clients       takes each client to its shard
    messages      publishes messages to the shared log, and delivers those read from it
    log           reads and writes the shared log
    coordination  start, stop, heartbeats, and the failure of a shard
    hosting       child processes, the local NATS server, and deployment on several hosts
    maintenance   backup, restore, and clearing the files of the shared log
    splitting     divides a stopped store into more shards
"""
