"""Re-encrypts a store with the current key, with or without a running broker (``rekey``).

The keys are reloaded first, so a new first key in the key file takes effect without a restart. Keys
in an environment variable cannot change while the broker runs. The work is done in short
transactions between the broker's commits (``storage.encryption.rekey``).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from broker_ext.admin.errors import OperationRefused
from storage.api.errors import KeysUnusable, SealKeyMissing, SealKeyWrong, StoreUnavailable
from storage.disk.store import DurableStore
from storage.encryption.keys import Keyring
from storage.system.tasks import spawn

log = logging.getLogger("amqtt_durable.rekey")

RETRY_S: Final = 1.0
"""The pause after a step that the store could not write."""


@dataclass(slots=True)
class Progress:
    """The progress of re-encryption.

    state: One of idle, running, done and failed.
    key_id: The id of the new key.
    key_ids: The ids of all keys that are still needed.
    space: The table that is being re-encrypted.
    through: The fraction of that table that is done.
    looked_at: The number of rows read.
    written: The number of rows re-encrypted.
    unreadable: The number of rows that no key decrypts.
    waits_because: Why re-encryption is currently blocked, or "" if it is not.
    """

    state: str = "idle"
    key_id: str = ""
    key_ids: list[str] = field(default_factory=list)
    space: str = ""
    through: float = 0.0
    looked_at: int = 0
    written: int = 0
    unreadable: int = 0
    waits_because: str = ""


class Rekeying:
    """Re-encrypts one store.

    keys: Reads the keys from the configured file or environment variable.
    scrub_log: Removes older records from the shared log, and passes the reason for any delay to its
        callback. None unless the store belongs to a running shard.
    """

    def __init__(
        self,
        store: DurableStore,
        keys: Callable[[], Keyring],
        scrub_log: Callable[[Callable[[str], None]], Awaitable[None]] | None = None,
    ) -> None:
        self._scrub_log = scrub_log
        self.progress = Progress()
        self._store = store
        self._keys = keys
        self._task: asyncio.Task[None] | None = None

    async def start(self, *, seal_topics: bool = False) -> asyncio.Task[None]:
        """Begin re-encryption unless it is in progress, and return its task.

        seal_topics: Whether topics are encrypted too.
        Raises KeysUnusable, SealKeyMissing, SealKeyWrong, StoreUnavailable.
        """
        if self._task is None or self._task.done() or seal_topics:
            key_ids = await self._store.encrypt_with(self._keys(), seal_topics=seal_topics)
            await self.stop()  # a running pass may not have encrypted the topics
            self.progress = Progress("running", key_ids[0], key_ids)
            self._task = spawn(self._run(self.progress))
        return self._task

    async def read_keys(self) -> list[str]:
        """Reload the keys, and encrypt new rows with the first one.

        Returns the ids of the keys that are needed, beginning with the first key. Raises as
        ``start``.
        """
        return await self._store.encrypt_with(self._keys())

    async def stop(self) -> None:
        """Stop after the current step, before the store is closed. Idempotent."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _note_wait(self, reason: str) -> None:
        if reason and reason != self.progress.waits_because:
            log.warning("re-encryption waits: %s", reason)
        self.progress.waits_because = reason

    async def _run(self, progress: Progress) -> None:
        log.info("re-encrypting the store with key %r", progress.key_id)
        while progress.state == "running":
            try:
                step = await self._store.reencrypt()
            except StoreUnavailable as error:
                self._note_wait(str(error))
                await asyncio.sleep(RETRY_S)
                continue
            except Exception:
                progress.state = "failed"
                log.exception("re-encryption failed; keep all keys, and run rekey again")
                return
            progress.waits_because = ""
            progress.looked_at += step.looked_at
            progress.written += step.written
            progress.unreadable += step.unreadable
            progress.key_id, progress.key_ids = step.key_ids[0], step.key_ids
            progress.space, progress.through = step.space, round(step.through, 3)
            if step.is_done:
                if self._scrub_log is not None:
                    progress.space, progress.through = "shared log", 0.0
                    await self._scrub_log(self._note_wait)
                    progress.through, progress.waits_because = 1.0, ""
                progress.state = "done"
        log.info(
            "re-encrypted %d rows; %d cannot be decrypted", progress.written, progress.unreadable
        )


async def rekey(rekeying: Rekeying | None, *, seal_topics: bool = False) -> Progress:
    """Reload the keys, and start re-encrypting the store with the first one."""
    if rekeying is None:
        reason = "the broker has no keys: configure seal_key_file or seal_key_env, and restart it"
        raise OperationRefused(409, reason)
    try:
        await rekeying.start(seal_topics=seal_topics)
    except (KeysUnusable, SealKeyMissing, SealKeyWrong) as error:
        # these errors contain no key material, and the caller may read the key file
        raise OperationRefused(409, str(error)) from None
    return rekeying.progress


async def rekey_progress(rekeying: Rekeying | None) -> Progress:
    """Get the progress of re-encryption."""
    return rekeying.progress if rekeying is not None else Progress()
