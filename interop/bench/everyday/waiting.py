"""Clients that continue only after an answer, alone and beside other traffic.

Each shape connects its clients, and yields a function that performs one round.
"""

import math
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from typing import Final

from broker_ext.wire import PUBCOMP_HEAD, PUBREC_HEAD, PUBREL_HEAD, two_bytes
from interop.bench.brokers import Broker, fresh, kind_of_store, of_checkout
from interop.bench.client import HOST, Link, make_sessions
from interop.bench.everyday.traffic import publish_randomly
from interop.bench.fleet.load import PAYLOAD_BYTES, TIMEOUT_S, Client, Fleet
from interop.bench.packets import BadStream, Shape
from interop.bench.processes import Process
from interop.bench.scenarios import Figures

BACKGROUND_RATE: Final = 200
BACKLOG_MESSAGES: Final = 500

type Round = Callable[[], None]


@contextmanager
def _publish_loop(_: Broker, fleet: Fleet, clients: int = 1, window: int = 1) -> Iterator[Round]:
    topic = f"loop/{clients}/{window}"
    fleet.connect(f"{topic}-backend", 1, topic)
    publishers = fleet.connect(f"{topic}-publisher", clients)

    def one_round() -> None:
        for publisher in publishers * window:
            publisher.publish(topic.encode())
        fleet.drain()

    yield one_round


@contextmanager
def _qos2(broker: Broker, _: Fleet) -> Iterator[Round]:
    shape = Shape(b"meter", 2, PAYLOAD_BYTES)
    meter, backend = Link(broker.port, "meter"), Link(broker.port, "billing")
    backend.subscribe("meter", 2)

    def expect(link: Link, packet: bytes) -> None:
        if link.take(len(packet)) != packet:
            raise BadStream("the QoS 2 handshake is out of order")

    def one_round() -> None:
        meter.send(shape.packet(0))
        expect(meter, PUBREC_HEAD + two_bytes(1))
        meter.send(PUBREL_HEAD + two_bytes(1))
        (message,), _ = shape.read(backend.take(shape.packet_bytes))
        backend.send(PUBREC_HEAD + two_bytes(message.packet_id))
        expect(backend, PUBREL_HEAD + two_bytes(message.packet_id))
        backend.send(PUBCOMP_HEAD + two_bytes(message.packet_id))
        expect(meter, PUBCOMP_HEAD + two_bytes(1))

    with meter.sock, backend.sock:
        yield one_round


def _exchange(fleet: Fleet, requester: Client, responder: Client, prefix: bytes) -> None:
    requester.publish(prefix + b"/request")
    fleet.until(lambda: not fleet.undelivered)
    responder.publish(prefix + b"/reply")
    fleet.drain()


@contextmanager
def _request_and_reply(_: Broker, fleet: Fleet) -> Iterator[Round]:
    (requester,) = fleet.connect("requester", 1, "local/reply")
    (responder,) = fleet.connect("responder", 1, "local/request")
    yield partial(_exchange, fleet, requester, responder, b"local")


@contextmanager
def _over_a_bridge(broker: Broker, fleet: Fleet) -> Iterator[Round]:
    topics = [
        {"pattern": "bridged/request", "qos": 1, "direction": "out"},
        {"pattern": "bridged/reply", "qos": 1, "direction": "in"},
    ]
    bridge = {"addresses": [f"mqtt://{HOST}:{broker.port}"], "topics": topics}
    (responder,) = fleet.connect("hub-responder", 1, "bridged/request")
    kind = of_checkout(kind_of_store(broker.kind.store or "sqlite"), broker.kind.checkout)
    with fresh(kind, {"bridges": {"hub": bridge}}) as gateway:
        fleet.port = gateway.port
        (requester,) = fleet.connect("gateway-requester", 1, "bridged/reply")
        responder.publish(b"bridged/reply", retain=True)  # arrives once the bridge has subscribed
        fleet.drain()
        yield partial(_exchange, fleet, requester, responder, b"bridged")


@contextmanager
def _wake(_: Broker, fleet: Fleet) -> Iterator[Round]:
    fleet.connect("wake-backend", 1, "wake")

    def one_round() -> None:
        (device,) = fleet.connect("waking", 1)
        device.publish(b"wake")
        fleet.drain()
        device.leave()

    yield one_round


@contextmanager
def _backlog(broker: Broker, fleet: Fleet) -> Iterator[Round]:
    make_sessions(broker.port, [("returning", "backlog")])
    (publisher,) = fleet.connect("backlog-publisher", 1)

    def one_round() -> None:
        for _ in range(BACKLOG_MESSAGES):
            publisher.publish(b"backlog")
        fleet.until(lambda: not fleet.answers_due)
        returning = Client(fleet, "returning")
        fleet.drain()
        returning.leave()

    yield one_round


_SHAPES: Final[dict[str, Callable[[Broker, Fleet], AbstractContextManager[Round]]]] = {
    "publish loop": _publish_loop,
    "8 publish loops": partial(_publish_loop, clients=8),
    "window of 5": partial(_publish_loop, window=5),
    "QoS 2": _qos2,
    "request and reply": _request_and_reply,
    "the same over a bridge": _over_a_bridge,
    "wake": _wake,
    f"queue and fetch {BACKLOG_MESSAGES}": _backlog,
}


def _background(port: int, devices: int, go: Callable[[], None]) -> None:
    fleet = Fleet(port)
    fleet.connect("backend", 1, "f/+/up")
    publishers = fleet.connect("device", devices)
    go()
    publish_randomly(fleet, publishers, BACKGROUND_RATE, math.inf)


def _median_ms(one_round: Round, seconds: float) -> float:
    one_round()  # warms up
    took_s, end_s = [], time.monotonic() + seconds
    while (began_s := time.monotonic()) < end_s:
        one_round()
        took_s.append(time.monotonic() - began_s)
    return statistics.median(took_s) * 1e3


def measure(broker: Broker, devices: int, seconds: float, *, has_background: bool) -> Figures:
    """Return the median time of one round of each shape. Raises BadStream, Failed and Lost."""
    figures = {}
    with ExitStack() as stack:
        if has_background:
            work = partial(_background, broker.port, devices)
            background = stack.enter_context(Process(work, timeout_s=TIMEOUT_S))
            background.wait_ready()
            background.start()
        for name, shape in _SHAPES.items():
            with closing(Fleet(broker.port)) as fleet, shape(broker, fleet) as one_round:
                figures[f"{name}, ms"] = _median_ms(one_round, seconds)
    return figures


SCENARIOS: Final[dict[str, Callable[[Broker, int, float], Figures]]] = {
    "alone": partial(measure, has_background=False),
    f"beside {BACKGROUND_RATE} QoS 1": partial(measure, has_background=True),
}
