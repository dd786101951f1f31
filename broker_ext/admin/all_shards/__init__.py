"""Presents all shards as one broker, on the supervisor's control socket and admin listener.

The routes and results are the same as for a single broker. The supervisor has no store, so it
queries each shard's control socket (``link``, ``shard_set``) and merges the results
(``operations``). Most other modules contain the merge functions, which receive the shards and the
validated arguments of the request (``given``).

An unresponsive shard delays a request by seconds at most, and the result lists that shard in
``missing_shards``. A change that cannot reach its shard fails with 503, and the error names the
shard.
"""
