"""The store on disk: its SQLite and LMDB backends, threads, lock and identity."""
