"""Converts the values that users give: times, sizes and the payloads of a program.

The client library uses this package too, so it imports neither amqtt nor the store.
"""
