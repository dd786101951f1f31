"""Several nodes with one store: every commit is a record of a log that a majority has.

Each node applies the records in their order to a store of its own, its *replica*. One node, the
*owner*, writes; another one takes over when it is gone. Nothing of this is imported where a store
is alone.
"""
