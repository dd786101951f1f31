"""The attached program, which stores a row for each reading. Run it beside ``broker.yaml``."""

import sqlite3

from broker_ext import DurableBroker, InlineMessage

broker = DurableBroker(config="broker.yaml", attach=True)
db = sqlite3.connect("readings.db", check_same_thread=False)
db.execute("PRAGMA journal_mode = WAL")
db.execute("CREATE TABLE IF NOT EXISTS readings (id PRIMARY KEY, topic, number)")


@broker.handler("readings", "sensors/+", batch=500, wait_on=sqlite3.OperationalError)
def store(messages: list[InlineMessage]) -> None:
    rows = [(one.id, one.topic, int(one.payload[-18:])) for one in messages]
    with db:
        db.executemany("INSERT OR IGNORE INTO readings VALUES (?, ?, ?)", rows)


@broker.handler("alarms", "sensors/+/alarm", reject_on=ValueError)
def alarm(message: InlineMessage) -> None:
    print("alarm", float(message.payload))


if __name__ == "__main__":
    broker.run()
