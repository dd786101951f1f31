"""Readings reach a database: a handler in this broker, against Mosquitto with paho beside it.

Jobs:

    rate        rows committed per second, while the devices publish as fast as the rows follow
    backlog     rows committed per second, from a backlog that arrived while the table was locked
    latency     milliseconds from a publish to its visible row, at 20 readings per second

Applications, which all use the same SQL statements:

    batch       a plain `def` with batch=500, which calls `reject()` for a bad payload
    typed       the same with `payload=`. Devices then send JSON, and the others call `json.loads`
    raising     like batch, but a bad payload raises
    handler     a plain `def` that commits each reading
    concurrent  the same with concurrency=16
    subscribe   a loop over `subscribe().batch(1000, timeout=0.5)`
    paho        Mosquitto, and a client that commits each reading in `on_message`
    expert      Mosquitto, and a client that commits up to 500 ready readings and then acknowledges

All applications keep running, each with its own broker and table, and get their load in turns.
Ratios refer to the first application. Name an application twice to see the noise.

SQLite uses WAL and synchronous=FULL. PostgreSQL is started here, with its default settings. The CPU
time is that of the broker and the application, without PostgreSQL. The paho programs discard a bad
payload, and this broker keeps a dead letter.
"""
