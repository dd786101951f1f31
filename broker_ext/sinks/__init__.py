"""Sinks: messages are forwarded to HTTP receivers (webhooks) and to other MQTT brokers (bridges).

    sinks         all sinks of a broker, and the upkeep of the outbox
    sink          from the history into the outbox
    record        the position of a sink in the store
    dispatcher    from the outbox to the sender, and what becomes of a message
    search        looks for a message that a failing webhook accepts
    webhook       the sender that makes HTTP requests
    bridge        the sender that publishes to another broker

A sink is a consumer of the history, as a session is. It moves its cursor and enqueues what it
passed in one operation, so each message is sent at least once. While a destination is down, its
messages are history behind the cursor.
"""
