"""The engine applies batches of operations to key-value rows, and answers reads, for any database.

batch           applies a batch: the entry point for all writes
writer_state    what the writer keeps in memory, and appends to the history
owed            decides whether a subscription is owed a message
consumers       the state and the backlogs of sessions, groups and sinks
indexing        the index of messages by topic filter
reads           reads of the history
deletion        compaction, and deletions that a limit forces
reporting       reports of deletions, for events and receipts
states          values that the broker stores under keys of its own
mixed_versions  batches from a cluster owner that has an older store format
check           looks for damage, together with ``index_check``
"""
