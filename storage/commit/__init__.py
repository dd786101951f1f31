"""The event loop's side of the store: group commit, the newest messages, and outbox queues."""
