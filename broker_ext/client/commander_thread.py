"""The background thread that a commander has in each process.

Several processes may share a *journal*, the SQLite file that stores a ``Commander``'s commands. The
thread that holds the journal's connection lock talks to the broker. The threads of all other
processes keep trying to take that lock. Processes communicate only through the journal, which each
thread polls, so there is no wake-up that a crash could lose.
"""

import os
import socket
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from broker_ext.client.command_protocol import CommandProtocol
from broker_ext.client.connection import RETRY_MAX_S, log
from broker_ext.client.errors import JournalError, Refused
from broker_ext.client.journal import CommandJournal
from broker_ext.client.paho_hooks import disable_nagle
from broker_ext.client.waiters import CommandWaiters

PACKETS_PER_COMMIT: Final = 256
JOURNAL_POLL_S: Final = 0.05
"""The time in which a thread notices another process's commit, or a free connection lock."""


class CommanderThread:
    """Runs a ``CommandProtocol`` while holding the connection lock, and wakes waiting callers.

    waiters: the callers that wait for commands.
    failure: why the thread has ended, or None while the thread runs.
    dialling: held during a connection attempt. Name resolution, imports and TLS take locks that a
        child would inherit for ever if the process forked at that moment.
    """

    def __init__(self, commanding: CommandProtocol, journal: CommandJournal) -> None:
        self.waiters = CommandWaiters()
        self.failure: BaseException | None = None
        self.dialling = threading.Lock()
        self._commanding = commanding
        self._journal = journal
        self._pid = os.getpid()
        self._stopping = threading.Event()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        self._thread = threading.Thread(target=self._run, name="commander", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wake(self) -> None:
        """Make the thread look for new commands at once."""
        with suppress(OSError):  # a wake-up is already pending, or the thread has stopped
            self._wake_writer.send(b"\0")

    def stop(self) -> None:
        """Disconnect, release the connection lock, and wait for the thread to end."""
        self._stopping.set()
        self.wake()
        self._thread.join()
        self.close_sockets()

    def close_sockets(self) -> None:
        """Close the sockets for wake-ups. The thread must not be running in this process."""
        self._wake_reader.close()
        self._wake_writer.close()

    def look_up(self, command_ids: Iterable[str]) -> None:
        """Read commands from the journal, and wake the callers whose wait is over."""
        journal, ids = self._journal, list(command_ids)
        with journal.reading(lambda: [journal.status(one) for one in ids]) as statuses:
            for command_id, status in zip(ids, statuses, strict=True):
                if status is None:
                    self.waiters.fail(command_id, KeyError(command_id))
                else:
                    self.waiters.notify(status)
                if self.failure is not None:
                    self.waiters.fail(command_id, self.failure)

    @property
    def _is_inherited(self) -> bool:
        """Whether this is a copy in a forked child. Under gevent, threads survive a fork."""
        return self._pid != os.getpid()

    def _run(self) -> None:
        failure: BaseException = RuntimeError("the commander is closed")
        try:
            while not (self._stopping.is_set() or self._is_inherited):
                try:
                    self._step()
                except JournalError as error:
                    log.warning("%s; trying again", error)
                    self._commanding.begin_again()
                    self._stopping.wait(RETRY_MAX_S)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            failure = error
            if not self._is_inherited:
                is_expected = isinstance(error, Refused)
                log.error("no more commands are sent: %s", error, exc_info=not is_expected)
        finally:
            if not self._is_inherited:  # the child's own thread may be using the client by now
                self._finish(failure)

    def _finish(self, failure: BaseException) -> None:
        self._commanding.connection.client.disconnect()
        self._journal.file.release_connection_lock()
        self.failure = failure  # first, so that a caller who begins to wait now sees it
        for command_id in self.waiters.command_ids():
            self.waiters.fail(command_id, failure)

    def _step(self) -> None:
        if self._journal.file.was_replaced():
            # Keeping the connection lock would block all commands of the new journal.
            raise Refused(
                f"the journal {self._journal.file.path} was replaced by another file while this "
                "commander was using it: restart the program"
            )
        if self._journal.file.try_connection_lock():
            self._use_network()
            self._commanding.settle()
        else:
            self._stopping.wait(JOURNAL_POLL_S)
        if self._journal.file.was_changed_by_others():
            self.look_up(self.waiters.command_ids())

    def _use_network(self) -> None:
        """Connect, or read the packets that have arrived."""
        connection = self._commanding.connection
        connection.check()
        if not connection.is_offline:
            is_readable = connection.wait(JOURNAL_POLL_S, self._wake_reader)
            with suppress(BlockingIOError):
                self._wake_reader.recv(4096)
            for _ in range(PACKETS_PER_COMMIT):
                connection.exchange(is_readable=is_readable)
                if connection.is_offline or not (is_readable := connection.wait(0)):
                    break
        elif pause_s := connection.pause_s():
            self._stopping.wait(min(pause_s, JOURNAL_POLL_S))
        else:
            with self.dialling:
                connection.connect()
            disable_nagle(connection.client)
