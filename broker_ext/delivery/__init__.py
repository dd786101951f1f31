"""The state of queued and in-flight messages. This package uses no asyncio, clock or store."""
