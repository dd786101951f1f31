"""Upgrades stores that earlier releases wrote. A broker imports this package only for such a store.

    trees       the tables of an old SQLite or LMDB file
    layouts     what the released formats have in common
    format3     the reader of each released format. A reader yields the values of storage.api, and
    format12    uses nothing of storage.rows or storage.engine, so these may change
    format13
    format14
    format15
    convert     writes those values in the current format, and verifies the result
    directory   replaces the database of a data directory, safely against a crash
    backups     backup, restore and check of a store that is not upgraded yet

To change a released layout: raise storage.rows.meta.FORMAT, and add a reader of the format before
it to ``convert.READERS``. A change that only adds optional fields needs no reader, and leaves
``OLDEST_READ_FORMAT`` as it is. Format 17 is such a change.

Each release records fixtures of its format (tests/releases/record.py).
"""
