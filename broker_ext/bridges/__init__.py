"""Bridges: connections that this broker dials to another one, with messages in both directions.

    bridges       all bridges of a broker
    bridge        one bridge: its attempts to connect, its state, and the check of each resume
    session       its persistent session in the store
    peer          the remote broker, as that session sees it
    link          a connection with its open session: hands each packet to its part
    connection    one network connection, from CONNECT to its end
    handshake     CONNECT, and what the CONNACK says
    subscribing   SUBSCRIBE and UNSUBSCRIBE at the remote broker
    sending       PUBLISH to the remote broker: rate limit, acknowledgements and their deadline
    receiving     PUBLISH from the remote broker
    topics        local and remote prefixes
    dialler       sockets, TLS and credentials
    websocket     the client side of WebSocket

A bridge is a persistent session whose connection is dialled, so P1 to P6 hold by the code of
sessions. The remote broker is the session's "client": it publishes inbound messages to the session,
and is delivered the outbound ones.
"""
