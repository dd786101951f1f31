"""Read or lock the SQLite database of a program under test."""

import sqlite3
from contextlib import closing, contextmanager, suppress


def rows(file, query):
    """Return the rows of a query, or no rows if the program has not yet created the table."""
    with closing(sqlite3.connect(file)) as db, db, suppress(sqlite3.OperationalError):
        return db.execute(query).fetchall()
    return []


class Sqlite:
    """A database file, with the methods of ``PostgreSql``."""

    def __init__(self, file):
        self.file = file

    def rows(self, query):
        return rows(self.file, query)

    @contextmanager
    def outage(self):
        with closing(sqlite3.connect(self.file, isolation_level=None)) as db:
            db.execute("BEGIN EXCLUSIVE")
            yield
