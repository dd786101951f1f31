"""Failover between nodes. ``node`` is this node, and ``storage.log`` is the log that all share."""
