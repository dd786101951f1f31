"""`amqtt-durable demo`, which kills a real broker under traffic and counts the lost messages.

``broker`` runs the broker process, ``clients`` has the sensors and their gateway, and ``facts``
compares what was published with what was received. With a single durable broker, the demo then
sends alerts to a failing webhook (``receiver``).

The exit code is 0 if every promise was kept, 1 if a promise was broken, 3 if the demo could not
run, and 130 or 143 after a signal. With 1 and 3, the broker's log and data are kept, and their path
is printed.
"""

import json
import random
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any, Final, NoReturn

from rich.console import Console

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.demo.broker import BrokerProcess, DemoFailed
from broker_ext.cli.demo.clients import Alarm, DemoClient, Gateway, Sensor
from broker_ext.cli.demo.cluster import DemoCluster
from broker_ext.cli.demo.facts import Run, judge, shown
from broker_ext.cli.demo.receiver import (
    ALERTS,
    SINK,
    UNKNOWN,
    WebhookFacts,
    WebhookReceiver,
    judge_alerts,
)
from broker_ext.cli.demo.report import Timings, report
from broker_ext.config.yaml_file import PLUGIN
from broker_ext.hosting.configuration import ANONYMOUS

__all__ = ["run"]

BROKEN: Final = 1
NOT_CARRIED_OUT: Final = 3

CONNECT_S: Final = 20.0
QUIET_S: Final = 5.0
"""The demo stops waiting for messages after this long without progress."""
PAUSED_S: Final = 60.0
"""Replaces QUIET_S for a webhook, whose pauses double while its receiver fails."""
DUPLICATE_WAIT_S: Final = 1.0
"""How long the demo waits for duplicates after the last message has arrived."""
BURST: Final = 5
"""Readings that each sensor publishes at once before the broker is killed."""
ORDINARY_ALERTS: Final = 20


def run(
    *,
    store: str | None,
    seconds: float,
    sensors: int,
    rate: int,
    is_cluster: bool = False,
    seed: int | None = None,
    as_json: bool = False,
) -> int:
    """Run the demo, print its results, and return the exit code.

    store: The storage backend, or None for amqtt without our plugin.
    is_cluster: Whether the kill is followed by a failover instead of a restart.
    seed: The same seed repeats the moment of the kill.
    """
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _on_signal)
    out = Console(highlight=False, soft_wrap=True, quiet=as_json)
    err = Console(stderr=True, soft_wrap=True)
    seed = secrets.randbelow(1 << 31) if seed is None else seed
    folder = Path(tempfile.mkdtemp(prefix="amqtt-durable-demo-"))
    plugins: dict[str, Any] = {ANONYMOUS: {"allow_anonymous": True}}
    data, receiver = folder / "data", None
    if store is not None:
        plugins[PLUGIN] = {"data": str(data), "store": store}
        if not is_cluster:
            receiver = WebhookReceiver()
            plugins[PLUGIN]["sinks"] = receiver.sinks(folder)
    code = 0
    try:
        broker = DemoCluster(folder, plugins) if is_cluster else BrokerProcess(folder, plugins)
        play = DemoScenario(broker, sensors, rate, out, seed)
        facts = play.play(seconds, receiver, data)
        if as_json:
            asked = {"store": store, "seconds": seconds, "sensors": sensors, "rate": rate}
            asked |= {"seed": seed, "as_json": True, "plain": store is None}
            fields = report(facts, play.sensors, play.gateway, play.timings)
            sys.stdout.write(json.dumps(fields | {"run": asked}, indent=2) + "\n")
        title = f"amqtt-durable, store {store}" if store else "amqtt without the plugin"
        out.print("", shown(facts, title), sep="\n")
        code = BROKEN if facts.broken() else 0
    except (DemoFailed, CannotOperate) as error:
        err.print(f"The demo could not run: {error}", highlight=False, markup=False)
        code = NOT_CARRIED_OUT
    finally:
        if code:
            err.print(f"The broker's log and data: {folder}", highlight=False)
        else:
            shutil.rmtree(folder, ignore_errors=True)
    return code


def _on_signal(number: int, _frame: object) -> NoReturn:
    raise SystemExit(128 + number)  # unwinding the stack stops the child processes


def _ms_since(moment_s: float) -> int:
    return max(1, round((time.monotonic() - moment_s) * 1000))


class DemoScenario:
    """The broker, the fleet and the gateway of one run.

    rate: How many readings the whole fleet publishes in a second.
    """

    def __init__(
        self, broker: BrokerProcess | DemoCluster, sensors: int, rate: int, out: Console, seed: int
    ) -> None:
        self.broker = broker
        self.sensors = [Sensor(number) for number in range(1, sensors + 1)]
        self.gateway = Gateway()
        self.timings = Timings()
        self._chance = random.Random(seed)  # noqa: S311 - no secret
        self._turns = cycle(self.sensors)
        self._rate = rate
        self._out = out
        self._began_s = time.monotonic()

    def play(self, seconds: float, receiver: WebhookReceiver | None, data: Path) -> Run:
        """Publish for ``seconds``, and kill the broker meanwhile.

        receiver: The receiver of the broker's webhook, or None if the broker has no webhook.
        data: The data directory of the broker.
        Raises DemoFailed, CannotOperate.
        """
        clients = (self.gateway, *self.sensors)
        with self.broker:
            try:
                self._act(seconds / 4)
            finally:
                for client in clients:
                    client.stop()
            webhook = None if receiver is None else self._send_alerts(receiver, data)
        self.timings.duration_ms = _ms_since(self._began_s)
        published = sum((sensor.published for sensor in self.sensors), Counter())
        returns = [present for client in clients for present in client.present[1:]]
        by_qos = judge(published, self.gateway.got)
        return Run(by_qos, self._in_flight(), sum(returns), len(returns), webhook)

    def _act(self, part_s: float) -> None:
        gateway, sensors, broker = self.gateway, self.sensors, self.broker
        self._say("starting the broker")
        broker.start()
        self._connect(gateway, *sensors)
        self._wait("the gateway's subscription", lambda: gateway.is_subscribed)

        self._say(f"{len(sensors)} sensors publish, the gateway listens")
        traffic_s = time.monotonic()
        self._publish(part_s)
        self._say("the gateway is cut off; the sensors go on")
        gateway.cut()
        self._publish(part_s * self._chance.uniform(0.5, 1.5))
        for sensor in sensors * BURST:
            sensor.measure()
        killed_s = time.monotonic()
        broker.kill()
        self._say(f"SIGKILL for the broker, with {self._in_flight():,} readings in flight")
        self._publish(part_s / 4)
        self.timings.resent_max = sum(sensor.in_flight()[1] for sensor in sensors)
        started_s = time.monotonic()
        broker.start()
        self.timings.restart_ms = _ms_since(started_s)
        down_s = time.monotonic() - killed_s
        self._say(f"a broker answers again after {down_s:.1f} s; the sensors send what it missed")
        self._connect(*sensors)
        self._settle(self._in_flight)
        self._publish(part_s)

        self._settle(self._in_flight)
        self.timings.backlog = self._undelivered()
        self._say(f"the gateway comes back; {self.timings.backlog:,} readings are queued for it")
        self._connect(gateway)
        back_s = time.monotonic()
        self._settle(self._undelivered)
        self.timings.drain_ms = None if self._undelivered() > 0 else _ms_since(back_s)
        self._say("the gateway has read them; the sensors go on")
        self._publish(part_s)
        self._settle(self._in_flight)
        self._settle(self._undelivered)
        self.timings.traffic_ms = _ms_since(traffic_s)
        time.sleep(DUPLICATE_WAIT_S)

    def _send_alerts(self, receiver: WebhookReceiver, data: Path) -> WebhookFacts:
        """Send alerts to a failing webhook, and count the outcomes.

        The receiver is down at first, then answers 429, and rejects one alert until that alert is
        reissued.
        """
        alerts = [b"alert %d" % number for number in range(ORDINARY_ALERTS)] + [UNKNOWN]
        alarm = Alarm()

        def backlog() -> int:
            return sum(row["backlog"] for row in call(data, "outbox_backlog"))

        try:
            self._connect(alarm)
            for alert in alerts:
                alarm.publish(ALERTS, alert)
            self._settle(lambda: len(alerts) - alarm.acknowledged)
            waited = backlog()
            self._say(f"a webhook's receiver is down; {waited} alerts are queued for it")
            receiver.start()
            returned_s = time.monotonic()
            self._say("it comes back, and asks the broker to wait (429)")
            self._settle(backlog, PAUSED_S)
            dead = call(data, "outbox_dead_letters", queue=SINK)["dead_letters"]
            self._say(f"it has rejected {len(dead)} of them; an operator reissues the dead letter")
            for letter in dead:
                call(data, "outbox_reissue", message_id=letter["id"], actor="demo")
            self._settle(backlog)
        finally:
            alarm.stop()
            receiver.stop()
        return judge_alerts(
            alerts,
            receiver.requests,
            acknowledged=alarm.acknowledged,
            waited=waited,
            dead_letters=len(dead),
            returned_s=returned_s,
        )

    def _in_flight(self) -> int:
        """Count the readings that the broker has not acknowledged."""
        return sum(sensor.unacknowledged for sensor in self.sensors)

    def _undelivered(self) -> int:
        """Count the acknowledged readings that the gateway has not received."""
        return sum(sensor.acknowledged for sensor in self.sensors) - len(self.gateway.different)

    def _say(self, text: str) -> None:
        self._out.print(f"{time.monotonic() - self._began_s:5.1f} s  {text}", markup=False)

    def _connect(self, *clients: DemoClient) -> None:
        """Connect or reconnect clients, and wait for their CONNACKs. Raises DemoFailed."""
        before = [len(client.present) for client in clients]
        for client in clients:
            client.connect(self.broker.port)
        self._wait(
            "the clients' connections",
            lambda: all(len(c.present) > n for c, n in zip(clients, before, strict=True)),
        )

    def _publish(self, seconds: float) -> None:
        """Have the sensors publish in turns, at the fleet's rate."""
        began_s = time.monotonic()
        count = 0
        while (past_s := time.monotonic() - began_s) < seconds:
            while count < past_s * self._rate:
                next(self._turns).measure()
                count += 1
            time.sleep(0.005)

    def _wait(self, what: str, until: Callable[[], bool]) -> None:
        end_s = time.monotonic() + CONNECT_S
        while not until():
            if time.monotonic() > end_s:
                raise DemoFailed(f"timed out waiting for {what}")
            time.sleep(0.005)

    def _settle(self, left: Callable[[], int], quiet_s: float = QUIET_S) -> None:
        """Wait until ``left()`` is 0, or has not changed for ``quiet_s`` seconds."""
        before, changed_s = left(), time.monotonic()
        while (now := left()) > 0 and time.monotonic() - changed_s < quiet_s:
            if now != before:
                before, changed_s = now, time.monotonic()
            time.sleep(0.005)
