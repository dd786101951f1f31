"""An attached handler stays visible while its program is dead."""

from broker_ext.admin.handlers import running_handlers
from tests.broker_ext.attach.programs import Host, kill, restart
from tests.broker_ext.inline.programs import CLIENT_ID, Readings
from tests.support.waiting import until


async def test_a_handler_keeps_its_row_through_a_restart_until_it_is_forgotten(broker):
    program = await Host.of(broker).start(Readings().store)
    await Host.of(broker).attachments.look()
    await kill(program)
    await restart(broker)
    await until(lambda: running_handlers(broker.core))
    assert running_handlers(broker.core)["$inline/app"]["state"] == "absent"
    await broker.core.registry.forget(CLIENT_ID)
    await Host.of(broker).attachments.look()
    assert running_handlers(broker.core) == {}
