"""Stores reports of deleted sessions and messages, which become events and receipts."""
