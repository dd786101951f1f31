"""The plugin, and everything that knows amqtt.

``requires`` lists every attribute of amqtt that is used here and is not documented for plugins, as
read in amqtt 0.12.1. They are compared with the installed amqtt before anything is replaced, so
that an upgrade fails by name before it fails a device; ``tests/broker_ext/plugin/test_check.py``
pins each.

How it works: in ``on_broker_pre_start``, calls of the broker object are replaced by ours: those
that bind a listener or take a connection (``_client_connected``), and those behind its plugin
contexts. amqtt stays the broker: its YAML, certificates, authentication and topic plugins, events,
``$SYS``.

    plugin         what users name in YAML: options, start and stop
    requires       what we need of amqtt, checked at start
    broker_methods what becomes of each method of amqtt's Broker, and of a host's overrides
    process        a start that fails ends the process; a process that is only a broker
    listeners      binds amqtt's listeners, and takes their connections
    amqtt_config   what amqtt would ignore or override in its own options
    access         the password files, ACLs and certificates of a broker, and their reload
    logins         who may connect, and as which user
    authenticators what each authentication plugin of amqtt verifies
    certificates   the TLS files of one listener
    file_plugins   password and ACL files as plugins of amqtt
    transports     connections that somebody else accepted
    amqtt_plugins  amqtt's other plugins: what they are asked, and which events they get
    hooks          the same for one connection
    topic_checks   ACLs and topic plugins
    passwords      password files as authenticators, also in place of FileAuthPlugin
    sys_topics     amqtt's BrokerSysPlugin
    session_db     amqtt's SessionDBPlugin
    context        what plugin contexts call, and what they show
    views          amqtt's objects, for its plugins to look at
    mqtt3          MQTT 5 packets as MQTT 3.1.1 says them
    lifecycle      start, shutdown and restart of amqtt's broker as a node of a cluster

What other plugins see (``BrokerContext``):

    sessions, get_session   clients that are online, and durable sessions that went offline since
                            the start: those that amqtt would show too, OFFLINE_SHOWN_MAX at most
    subscriptions           theirs
    retained_messages       all; what is set or deleted in it is retained or removed
    broadcast_message       is durable like a client's PUBLISH before it returns
    retain_message          is durable before it returns
    add_subscription        is saved before it returns; for a client that is offline, in a
                            durable session that belongs to the first user who connects with its id
    session.retained_messages   what a plugin queues for an offline session is delivered, once its
                            client connects; we never queue there, and so never fire
                            ``on_broker_retained_message`` with a client id: what waits for a
                            session is in the history, once for all, and a plugin that keeps what
                            the event has (SessionDBPlugin) would have it delivered once more

amqtt knows MQTT 3.1.1. Of an MQTT 5 client its plugins see what that version can say: packets
without properties (``broker_ext.plugin.mqtt3``), messages as ever, ``session.clean_session`` for
"its session ends with its connection", whatever Clean Start was. Its authentication plugins are
asked as for any other client, but for one that names an Authentication Method
(``broker_ext.connections.authentication``).

amqtt schedules ``on_*`` events without waiting and drops what they raise. So no promise depends on
an event.
"""

from __future__ import annotations

from broker_ext.plugin.plugin import DurableSessionPlugin

__all__ = ["DurableSessionPlugin"]
