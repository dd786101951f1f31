"""Reports of superseded messages that stay in the history.

Under ``keep: latest``, a newer message supersedes the older message of its topic. ``retain_for``
may keep the older message stored, but the report that produces its receipt must not wait that long.
"""

from storage.api import LATEST, Entry, Prune, Subscribe, Subscription
from storage.api.reports import REPORTING, REPORTS
from storage.engine import states
from tests.storage.harness import NOW_MS, A


async def test_a_prune_from_an_older_release_leaves_the_superseded_report_for_later(files):
    """A standby deletes the reports that it makes, so an early report would be a lost receipt."""

    async def reported_after(op):
        while (await db.do(op)).more:
            pass
        reports = await db.store._read(lambda txn: list(states.of_kind(txn, REPORTS)))
        return [(entry.offset, why) for _, report in reports for entry, why in report.messages]

    db = files.database()
    await db.open()
    reporting = (await db.acquire(REPORTING)).consumer
    await db.do(Subscribe(reporting.id, A, (Subscription(b"cmd", 0, 0),)))
    await db.subscriber(b"dev", b"cmd")
    await db.append(*[Entry(0, b"cmd", b"", 1, LATEST)] * 2)
    assert await reported_after(Prune(0, 0, 100, now_ms=NOW_MS)) == []
    todays = Prune(0, 0, 100, now_ms=NOW_MS, ends_superseded=True)
    assert await reported_after(todays) == [(1, "superseded")]
    await db.store.close()
