"""Run by a release: writes a command journal with a command in each state, and prints its format.

The journal is not closed, so the commands are still in SQLite's write-ahead log, as after a crash.
"""

import os
import sys

from broker_ext.client import CommandState
from broker_ext.client.journal import CommandJournal, OutgoingCommand

YEAR_2100 = 4_102_444_800

if __name__ == "__main__":
    journal = CommandJournal(sys.argv[1], lambda _status: None)
    with journal.transaction():
        for name in ("delivered", "dropped", "unknown", "accepted", "sent", "queued"):
            journal.add(OutgoingCommand(name, "dev-1", "cmd/dev-1", name.encode(), YEAR_2100))
        for name in ("delivered", "dropped", "unknown", "accepted"):
            journal.mark_sent(name, 65_535)
            journal.mark_answered(65_535)
        journal.mark_sent("sent", 65_535)
        journal.receipt("delivered", "dev-1", CommandState.DELIVERED, "", False)
        journal.receipt("dropped", "dev-1", CommandState.DROPPED, "session_reset", True)
        journal.end("unknown", CommandState.UNKNOWN, "gap")
        (journal_format,) = journal._db.execute("PRAGMA user_version").fetchone()
        if journal_format >= 2:
            journal.replace_client_id("commander")
    os.write(sys.stdout.fileno(), b"%d" % journal_format)
    os._exit(0)
