"""A connected paho client for the tests of the examples and of Mosquitto."""

import queue
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import paho.mqtt.client as mqtt


@contextmanager
def client(
    port: int, user: str = "", password: str = "", ca: str = "", *, device: str = ""
) -> Iterator[Any]:
    """Yield a paho client. With ``device`` as its client id, the session is persistent.

    The queue ``got`` receives messages, and ``codes`` the reason codes of CONNACK and SUBACK.
    """
    made: Any = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, device or user, not device)
    made.got = queue.Queue()
    made.codes = queue.Queue()
    made.on_message = lambda _c, _u, message: made.got.put((message.topic, message.payload))
    made.on_connect = lambda *args: made.codes.put(args[3].value)
    made.on_subscribe = lambda *args: made.codes.put(args[3][0].value)
    if user:
        made.username_pw_set(user, password)
    if ca:
        made.tls_set(ca)
    made.connect("localhost" if ca else "127.0.0.1", port)
    made.loop_start()
    try:
        yield made
    finally:
        made.disconnect()
        made.loop_stop()
