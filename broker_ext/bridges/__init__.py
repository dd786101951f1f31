"""Bridges: connections that this broker dials to another one, with messages in both directions.

    bridges            all bridges of a broker
    bridge             one bridge: its attempts to connect, its state, and the check of each resume
    session            its persistent session in the store
    stored_state       what it stores beside that session
    parts              what its connections share
    peer               the remote broker, as that session sees it
    link               a connection with its open session: hands each packet to its part
    subscribing        SUBSCRIBE and UNSUBSCRIBE at the remote broker
    sending            PUBLISH to the remote broker: rate limit, acknowledgements and their deadline
    poison_detection   which message the remote broker refuses, or hangs up at
    receiving          PUBLISH from the remote broker
    downloads          inbound messages that are too large for this broker, or for the link
    dead_letters       messages that cannot cross
    packet_ids         QoS 2 packet ids that only one of the brokers remembers
    outbound_retained  which retained values the remote broker lacks
    inbound_retained   what becomes of each retained message from the remote broker
    syncing            when retained values are downloaded, read again or sent again
    topics             local and remote prefixes, and overlapping patterns

Bridge sinks dial with these, too:

    connection         one network connection, from CONNECT to its end
    reading            its bytes to packets, also past one that is too large or invalid
    handshake          CONNECT, and what the answers mean
    dialler            sockets, TLS and credentials
    websocket          the client side of WebSocket

A bridge is a persistent session whose connection is dialled, so P1 to P6 hold by the code of
sessions. The remote broker is the session's "client": it publishes inbound messages to the session,
and is delivered the outbound ones.
"""
