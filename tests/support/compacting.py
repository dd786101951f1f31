"""Compacts in every commit, to expose a broker that relies on a message the store may delete."""

from dataclasses import replace

from storage.api import Erase, Prune

BLOCKS_MAX = 1000


class EagerCompaction:
    """Ends each commit with a Prune, which the broker and the store's faults do not see.

    history: offset -> payload of what would be stored without any Prune.
    """

    def __init__(self):
        self.history = {}

    def attach(self, store, core):
        """Compact a ``FaultyStore`` until the broker stops."""
        committer, retain_ms = core.committer, int(core.settings.retain_for_s * 1000)
        submit, commit = store.submit, store.inner.submit
        prunable = {}  # by the id of a batch, which ``store.batches`` keeps alive

        def note_prunable(batch, done):
            # a batch that a fault delays must not delete what a later SUBSCRIBE asks for
            prunable[id(batch)] = committer.head
            submit(batch, done)

        def with_prune(batch, done):
            now_ms, upto = committer.clock.now_ms(), prunable.get(id(batch), 0)
            prune = Prune(0, now_ms - retain_ms + 1, BLOCKS_MAX, now_ms=now_ms, upto=upto)

            def committed(result):
                if isinstance(result, BaseException):
                    done(result)
                else:
                    self._note(batch)
                    done(result[:-1])

            commit(replace(batch, ops=[*batch.ops, prune]), committed)

        store.submit, store.inner.submit = note_prunable, with_prune

    def _note(self, batch):
        self.history.update((entry.offset, entry.payload) for entry in batch.entries)
        for op in batch.ops:
            for offset in op.offsets if isinstance(op, Erase) else ():
                self.history.pop(offset, None)
