"""The plugin, and all other code that depends on amqtt's internals.

In ``on_broker_pre_start``, the plugin replaces the methods of amqtt's broker that bind listeners,
accept connections and implement the plugin contexts. amqtt still provides the configuration,
certificates, authentication and topic plugins, events and ``$SYS``.

``requires`` lists the undocumented attributes that the plugin uses, and checks them before anything
is replaced. An incompatible amqtt therefore stops the start with a clear error.

    plugin          the class that users configure: its API, and amqtt's hooks
    service         starts, reloads and stops the parts behind the plugin
    credentials     keeps the credentials that the broker sends through a node's own restart
    pending_edits   keeps a reload from sending new credentials to a former address
    setup           reads and checks the files that the configuration names
    requires        the internals of amqtt that the plugin needs
    broker_methods  which methods of amqtt's Broker are kept, replaced or disabled
    process         failed starts, signals and process-wide settings
    listeners       binds amqtt's listeners, and sets up their connections
    amqtt_config    finds options that amqtt would ignore or override
    access          loads and reloads password files, ACLs and certificates
    access_server   asks the server behind amqtt's HTTP plugins
    http_replies    the HTTP response behind each answer of those plugins
    consent         which approvals of that server come from a real check
    outages         notices when the whole server is down
    protection      derives who gets in on each listener
    refusals        refuses a protection that would let somebody in by mistake
    logins          decides who may connect, and as which user
    login_function  the function of ``DurableBroker(login=...)``
    attached_login  asks that function in an attached program
    authenticators  classifies each authentication plugin by what it verifies
    answers         awaits what an access check has forgotten to await
    certificates    the TLS files of one listener
    file_plugins    password and ACL files as amqtt plugins
    transports      connections that the host program's own server has accepted
    amqtt_plugins   calls the broker's other plugins, and fires their events
    hooks           the plugin calls and events of one connection
    topic_checks    ACLs and topic plugins
    acl_wildcards   keeps the wildcards of amqtt's ACL plugin from granting ``$`` topics
    passwords       password files as authenticators, also in place of FileAuthPlugin
    sys_topics      supplies metrics to amqtt's BrokerSysPlugin
    session_db      imports the database of amqtt's SessionDBPlugin
    context         implements amqtt's BrokerContext
    views           stand-ins for amqtt's sessions, handlers and retained messages
    mqtt3           translates MQTT 5 packets to MQTT 3.1.1
    lifecycle       start, shutdown and restart of a cluster node

Other plugins see the broker through ``BrokerContext``:

- ``sessions``, ``get_session`` and ``subscriptions`` show the online clients, and up to
  OFFLINE_SHOWN_MAX durable sessions that have gone offline since the start.
- ``retained_messages`` shows all retained messages. Setting or deleting an item takes effect.
- ``broadcast_message`` and ``retain_message`` return when the message is as durable as a client's.
- ``add_subscription`` returns when the subscription is saved. For an unknown client, the call
  creates a durable session that belongs to the first user who connects with that client id.
- Messages that a plugin puts into ``session.retained_messages`` are delivered when the client
  connects. Our own backlogs are in the history instead. So ``on_broker_retained_message`` is never
  fired with a client id: SessionDBPlugin would store the message and deliver a duplicate.

amqtt supports only MQTT 3.1.1, so plugins see MQTT 5 packets without properties.
``session.clean_session`` means that the session ends with its connection, regardless of Clean
Start. Authentication plugins are asked about an MQTT 5 client unless the client names an
Authentication Method (``broker_ext.connections.authentication``).

amqtt does not wait for most ``on_*`` event handlers, and ignores their exceptions. So no promise
depends on an event.
"""
