"""Failover between brokers. ``node`` runs this node, and ``storage.log`` replicates its store."""
