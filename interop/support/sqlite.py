"""Read the SQLite database of a program under test."""

import sqlite3
from contextlib import closing, suppress


def rows(file, query):
    """Return the rows of a query, or no rows if the program has not yet created the table."""
    with closing(sqlite3.connect(file)) as db, suppress(sqlite3.OperationalError):
        return db.execute(query).fetchall()
    return []
