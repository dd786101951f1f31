"""Implements the outbox: durable queues with leases, retries and dead letters.

``storage.api.outbox`` defines the interface.
"""
