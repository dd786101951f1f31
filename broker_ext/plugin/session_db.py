"""Imports the database of amqtt's SessionDBPlugin, once.

That plugin restores its whole database at every start. The database lags behind our store and never
records an UNSUBSCRIBE, so each start would bring back old retained messages and subscriptions. We
restore in the plugin's place, and a state in our store says that the import is complete.

Queued messages stay in the plugin's database until their client connects, because our history
cannot take a message for just one offline session.
"""

import asyncio
import logging
import sys
from typing import Any, Final

from amqtt.broker import BrokerContext, RetainedApplicationMessage
from amqtt.events import BrokerEvents

from broker_ext.broker import Broker
from broker_ext.plugin.amqtt_plugins import Plugins
from broker_ext.plugin.requires import check
from broker_ext.sessions.plugin_subscriptions import SESSION_DB_IMPORTED
from storage.api import UNCLAIMED
from storage.commit.committer import Committer

log = logging.getLogger("amqtt_durable.seam")

_MODULE: Final = "amqtt.contrib.persistence"
"""Never imported here: the module needs SQLAlchemy, and is loaded if the plugin is configured."""

_SHOWN_FIELDS: Final = (
    "clean_session",
    "keep_alive",
    "will_flag",
    "will_message",
    "will_qos",
    "will_retain",
    "will_topic",
)
"""What SessionDBPlugin restores on a session for other plugins to read."""


def _session_db_plugins(plugins: Plugins) -> list[Any]:
    if _MODULE not in sys.modules:
        return []
    return [one for one in plugins.all if isinstance(one, sys.modules[_MODULE].SessionDBPlugin)]


async def import_session_db(plugins: Plugins, broker: Broker) -> None:
    """Import what our store lacks, unless an earlier start has done so, and load the queues.

    Call this before clients can connect. An interrupted import continues at the next start.
    Raises IncompatibleAmqttError, StoreError, ValueError, and the errors of SQLAlchemy.
    """
    sources = _session_db_plugins(plugins)
    if not sources:
        return
    is_imported = await SESSION_DB_IMPORTED.read(broker.store)
    for plugin in sources:
        sessions, retained = await _read(plugin)
        plugins.mute(plugin, [BrokerEvents.POST_START])
        for session in sessions:
            if not is_imported:
                await _import_session(plugin.context, broker, session)
            if session.retained:
                await _load_queue(plugin.context, session)
        for message in retained:
            if not is_imported and message.topic not in plugin.context.retained_messages:
                await plugin.context.retain_message(message.topic, message.data, message.qos)
        log.info(
            "the database of SessionDBPlugin is imported, and still has %d queued messages; "
            "remove that plugin when there are none",
            sum(len(session.retained) for session in sessions),
        )
    if not is_imported:
        await broker.committer.apply(SESSION_DB_IMPORTED.put(True))


async def _read(plugin: Any) -> tuple[list[Any], list[Any]]:
    """Return the rows of the sessions and the rows of the retained messages."""
    check("SessionDBPlugin", plugin)
    persistence = sys.modules[_MODULE]
    if type(plugin).on_broker_post_start is not persistence.SessionDBPlugin.on_broker_post_start:
        raise ValueError(
            f"{type(plugin).__name__} overrides on_broker_post_start() of SessionDBPlugin, which "
            "would restore old data at every start: move your own code into a separate plugin"
        )
    async with plugin._engine.connect() as database:
        sessions = await database.execute(persistence.StoredSession.__table__.select())
        retained = await database.execute(persistence.StoredMessage.__table__.select())
        return sessions.all(), retained.all()


async def _import_session(context: BrokerContext, broker: Broker, row: Any) -> None:
    stored = await broker.store.snapshot(row.client_id.encode())
    if stored is not None and stored.consumer.user != UNCLAIMED:
        return  # the client has connected to our engine, so our session is the newer one
    await context.add_subscription(row.client_id, None, None)
    # the row has an entry for each SUBSCRIBE that the client has ever sent
    for topic_filter, qos in {one.topic: one.qos for one in row.subscriptions}.items():
        await context.add_subscription(row.client_id, topic_filter, qos)
    for name in _SHOWN_FIELDS:
        setattr(context.get_session(row.client_id), name, getattr(row, name))


async def _load_queue(context: BrokerContext, row: Any) -> None:
    await context.add_subscription(row.client_id, None, None)
    session = context.get_session(row.client_id)
    assert session is not None, "add_subscription has just made it"
    for message in row.retained:
        queued = RetainedApplicationMessage(None, message.topic, message.data.encode(), message.qos)
        session.retained_messages.put_nowait(queued)


async def clear_queue(plugins: Plugins, committer: Committer, client_id: str) -> None:
    """Delete the queue of a client in each SessionDBPlugin, once our store has its messages."""
    for plugin in _session_db_plugins(plugins):
        committed = asyncio.Event()
        committer.after(committed.set)
        await committed.wait()
        table = sys.modules[_MODULE].StoredSession.__table__
        emptied = table.update().where(table.c.client_id == client_id).values(retained=[])
        try:
            async with plugin._engine.begin() as transaction:
                await transaction.execute(emptied)
        except Exception:
            log.exception("SessionDBPlugin will replay the queue of %r", client_id)
