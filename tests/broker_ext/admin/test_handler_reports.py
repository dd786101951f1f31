"""The backlog, the state and the dead letters of a handler, as operators see them."""

from types import SimpleNamespace

import pytest

from broker_ext.admin.outbox import outbox_backlog
from broker_ext.admin.session_changes import forget
from broker_ext.admin.sessions import session
from tests.broker_ext.admin.handler_steps import Application
from tests.broker_ext.inline.programs import publish


@pytest.mark.parametrize(
    ("name", "failed"),
    [("app", 0), ("app", 2), ("x" * 248, 2)],
    ids=["no retries", "retries", "long name"],
)
async def test_each_report_has_the_whole_backlog(broker, name, failed):
    core, client_id = broker.core, f"$inline/{name}"
    program = await Application(broker).start(name)
    await publish(broker, 1, *["n/a"] * failed)
    await program.idle()
    program.may_return.clear()
    await publish(broker, *range(5))
    stopped = SimpleNamespace(store=core.store, committer=core.committer, destinations=dict)
    described = await session(core, client_id=client_id)
    (deleted,) = (await forget(core, client_id=client_id, dry_run=True))["sessions"]
    queues = await outbox_backlog(core) + await outbox_backlog(stopped)
    program.may_return.set()
    assert [(one["backlog"], one["waiting"]) for one in queues] == [(5 + failed, failed)] * 2
    assert described["waits"] == deleted["waits"] == 5 + failed
    assert described.get("retrying", 0) == failed
