"""Replicates a store across the nodes of a cluster, so that it survives the loss of a node.

One node, the *owner*, appends every commit to a log that a majority of servers stores. Each node
applies the log's records in order to its own store, its *replica*. When the owner fails, another
node takes over. A single broker does not use this package.
"""
