"""Upgrades of stores that earlier releases wrote. A broker imports this only when it finds one.

    trees       the tables of an old SQLite or LMDB file
    layouts     what the released formats have in common
    format3     the reader of each released format. It yields the values of storage.api, and uses
    format12    nothing of storage.rows or storage.engine, so these may change
    convert     writes those values in the current format, and verifies the result
    directory   replaces the database of a data directory, safely against a crash
    backups     backup, restore and check of a store that is not upgraded yet

To change a layout: raise storage.rows.meta.FORMAT, add a reader of the format before it to
``convert.READERS``, and record fixtures of the new one (tests/releases/record.py).
"""
