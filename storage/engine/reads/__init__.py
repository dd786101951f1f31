"""Finds the messages in the history that match a consumer's subscriptions."""
