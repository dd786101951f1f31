"""A journal's locks last although its own program copies the files."""

import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from broker_ext.client.journal_file import JournalFile

pytestmark = [pytest.mark.thorough, pytest.mark.linux("locks of an open file description")]

OTHER_PROCESS = """
import sys
from broker_ext.client.journal_file import JournalFile
journal = JournalFile(sys.argv[1])
print(journal.try_connection_lock(), *journal.db.execute("SELECT count(*) FROM session").fetchone())
journal.close()
"""


@pytest.fixture
def journal(tmp_path):
    (tmp_path / "app").mkdir()
    with closing(JournalFile(tmp_path / "app" / "commands.db")) as opened:
        yield opened
        opened.release_connection_lock()


def seen_by_another_process(journal):
    """Return whether that process gets the connection, and how many rows it finds."""
    command = [sys.executable, "-c", OTHER_PROCESS, journal.path]
    return subprocess.check_output(command, text=True).split()


def copy_folder(journal):
    folder = Path(journal.path).parent
    shutil.copytree(folder, folder.with_name("copy"))


@pytest.mark.parametrize("has_second_object", [False, True])
def test_a_copy_costs_neither_the_connection_nor_later_writes(journal, has_second_object):
    assert journal.try_connection_lock()
    if has_second_object:
        JournalFile(journal.path).close()
    copy_folder(journal)
    assert seen_by_another_process(journal) == ["False", "0"]
    with journal.transaction(writes=True):
        journal.db.execute("INSERT INTO session VALUES ('backend')")
    journal.release_connection_lock()
    assert seen_by_another_process(journal) == ["True", "1"]


WRITER = """
import sys
from broker_ext.client import JournalError, journal_file
journal = journal_file.JournalFile(sys.argv[1])
journal_file.BUSY_S = 0.05
print(flush=True)
input()
try:
    with journal.transaction(writes=True):
        print("entered")
except JournalError as error:
    print(error)
"""


@pytest.mark.parametrize(
    ("writes", "answer"), [(True, b"keeps the file locked"), (False, b"entered")]
)
def test_only_a_write_keeps_other_writers_out_even_during_a_copy(journal, writes, answer):
    command = [sys.executable, "-c", WRITER, journal.path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        with journal.transaction(writes=writes):
            journal.db.execute("SELECT * FROM commands").fetchall()
            copy_folder(journal)
            assert answer in other.communicate(b"\n")[0]


REWRITER = """
import sys
from broker_ext.client.journal_file import JournalFile
journal = JournalFile(sys.argv[1])
with journal.transaction(writes=True):
    journal.db.execute(sys.argv[2])
journal.db.execute("PRAGMA wal_checkpoint")
journal.close()
"""


@pytest.mark.parametrize(
    ("change", "expected"),
    [("DELETE FROM session", []), ("UPDATE session SET client_id = 'b' || client_id", ["b"] * 99)],
)
def test_a_read_during_a_copy_returns_one_state(journal, change, expected):
    with journal.transaction(writes=True):
        journal.db.executemany("INSERT INTO session VALUES (?)", [["a" * 2000]] * 99)
    journal.db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    journal.db.execute("PRAGMA shrink_memory")
    changes = [change]

    def query():
        rows = journal.db.execute("SELECT substr(client_id, 1, 1) FROM session")
        if changes:
            copy_folder(journal)
            subprocess.run(
                [sys.executable, "-c", REWRITER, journal.path, changes.pop()], check=True
            )
        return [first for (first,) in rows]

    with journal.reading(query) as found:
        assert found == expected


def test_a_closed_journal_leaves_no_log_and_no_descriptor(journal):
    journal.close()
    assert not Path(f"{journal.path}-wal").exists()
    targets = (str(path.resolve()) for path in Path("/proc/self/fd").iterdir())
    assert not [target for target in targets if target.startswith(journal.path)]


def test_the_client_library_imports_neither_amqtt_nor_the_store():
    program = "import sys, broker_ext.client; assert not {'amqtt', 'storage'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
