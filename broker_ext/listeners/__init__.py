"""From a listening socket to a connection: accepting, PROXY headers, TLS and WebSocket."""
