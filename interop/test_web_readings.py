"""`examples/web_readings.py` loses no reading, repeats no alarm, and reports true outcomes.

The first tests run the example in this process, and the others under uvicorn.
WEB_READINGS_KILLS in the environment sets the number of kills of the nightly test.
"""

import json
import os
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from uuid import uuid4

import psycopg
import pytest
from fastapi import HTTPException

from broker_ext.testing import BackgroundBroker
from interop.examples import web_readings as example
from interop.support.postgresql import postgresql
from interop.support.web_readings import TIMEOUT_S, Backend, install_wheel
from tests.support.device import Device
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

KILLS = int(os.environ.get("WEB_READINGS_KILLS", "10"))
BAD_PAYLOADS = ("n/a", "nan", "", b"\xff", "-inf", "1e999")
LONG_LEVEL = random.Random(1).randbytes(2000).hex()  # noqa: S311 - PostgreSQL compresses its keys
NOT_AUTHORIZED = 0x87


@pytest.fixture(scope="module")
def server():
    with postgresql() as server:
        yield server


@pytest.fixture
def database(server):
    """The server, without tables."""
    with psycopg.connect(server.address) as db:
        db.execute("DROP TABLE IF EXISTS devices, readings, latest")
    return server


@pytest.fixture
def broker(database, monkeypatch):
    """The example's handlers, without logins."""
    monkeypatch.setenv("DATABASE_URL", database.address)
    with BackgroundBroker.of(example.broker, login=None) as broker:
        yield broker


def stored(database):
    """Return the values in the order of their inserts."""
    query = "SELECT value FROM readings ORDER BY xmin::text::bigint, cmin::text::bigint"
    return [value for (value,) in database.rows(query)]


@contextmanager
def crashed(database):
    database.crash()
    try:
        yield
    finally:
        database.start()


@contextmanager
def read_only(database):
    with psycopg.connect(database.address, autocommit=True) as db:
        db.execute("SET default_transaction_read_only = off")
        db.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        db.execute("SELECT pg_reload_conf()")
        wait_until(lambda: database.rows("SHOW transaction_read_only") == [("on",)])
        try:
            yield
        finally:
            db.execute("ALTER SYSTEM RESET default_transaction_read_only")
            db.execute("SELECT pg_reload_conf()")


@pytest.mark.parametrize(
    ("outage", "error"), [(read_only, "ReadOnlySqlTransaction"), (crashed, "PoolTimeout")]
)
def test_an_outage_keeps_the_order_of_readings_and_delays_no_alarm(
    broker, database, caplog, outage, error
):
    with Device(broker.port, "boiler") as boiler:
        boiler.subscribe("alarms/boiler", qos=2)
        boiler.deliver("sensors/boiler/heat", 96, 97)
        wait_until(lambda: stored(database) == [96, 97])
        with outage(database):
            boiler.deliver("sensors/boiler/heat", 98, 99, 100, 101)
            assert json.loads(*boiler.take(1))["value"] == 101
            wait_until(lambda: error in caplog.text)
        boiler.deliver("sensors/boiler/heat", 1, 2)
    wait_until(lambda: len(stored(database)) == 8)
    assert stored(database) == [96, 97, 98, 99, 100, 101, 1, 2]
    assert broker.run(example.latest_values()) == {"sensors/boiler/heat": 2}


def test_no_login_fails_after_a_restart_of_the_database(broker, database):
    password = broker.run(example.register("lamp"))["password"]
    broker.run(example.pool.wait())
    database.crash()
    database.start()
    for _ in range(example.pool.min_size + 1):
        assert broker.run(example.check_login("lamp", password, "lamp"))


def test_a_role_that_cannot_create_tables_uses_the_existing_tables(database, monkeypatch):
    with psycopg.connect(database.address) as db:
        db.execute(example.SCHEMA)
        db.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        db.execute("CREATE ROLE backend LOGIN")
        db.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO backend")
    monkeypatch.setenv("DATABASE_URL", database.address.replace("tester@", "backend@"))
    with BackgroundBroker.of(example.broker, login=None) as broker:
        broker.publish("sensors/boiler", "1")
        broker.handlers_idle()
    assert stored(database) == [1]


def test_a_late_reading_does_not_replace_a_newer_value(broker, database):
    broker.publish("sensors/boiler", "1")
    broker.handlers_idle()
    database.rows("UPDATE latest SET sequence = sequence + 1e12 RETURNING 1")  # a later arrival
    broker.publish("sensors/boiler", "2")
    broker.handlers_idle()
    assert stored(database) == [1, 2]
    assert broker.run(example.latest_values()) == {"sensors/boiler": 1}


def send(broker, device):
    return broker.run(example.send_command(device, "on"))["id"]


def outcome(broker, command):
    return tuple(broker.run(example.outcome(command)).values())


def test_a_repeated_request_sends_one_command_and_only_a_waiting_command_is_recalled(broker):
    def refusal(call):
        with pytest.raises(HTTPException) as refused:
            broker.run(call)
        return refused.value.status_code

    lamp = Device(broker.port, "lamp")
    lamp.paho.manual_ack_set(True)
    with lamp:
        lamp.subscribe("cmd/lamp")
        for _ in range(2):
            assert broker.run(example.send_command("lamp", "on", "sent")) == {"id": "sent"}
        assert refusal(example.send_command("lamp", "off", "sent")) == 409
        lamp.settle()
        assert lamp.payloads == [b"on"]
    wait_until(lambda: not broker.clients())
    recalled, queued = send(broker, "lamp"), send(broker, "lamp")
    broker.run(example.recall(recalled))
    assert (refusal(example.recall("sent")), refusal(example.recall("other"))) == (409, 404)
    broker.advance("1h")
    assert outcome(broker, "sent") == ("unknown", "expired")
    assert outcome(broker, recalled) == ("dropped", "cancelled")
    assert outcome(broker, queued) == ("dropped", "expired")


def test_a_device_is_registered_commanded_and_revoked_after_a_start_without_the_database(
    database, tmp_path
):
    def send(device):
        return backend.request("POST", f"/devices/{device}/commands?payload=on")["id"]

    def state(command):
        return backend.request("GET", f"/commands/{command}")["state"]

    backend = Backend(tmp_path, database.address)
    with ExitStack() as stack:
        with crashed(database):
            stack.enter_context(backend.running())
            assert backend.request("GET", "/online") == []
        wait_until(lambda: backend.request("GET", "/latest") == {})
        lamp = backend.register("lamp")
        assert backend.device("lamp", "wrong").connect_refused() == NOT_AUTHORIZED
        with lamp:
            lamp.subscribe("cmd/lamp")
            assert backend.request("GET", "/online") == ["lamp"]
        wait_until(lambda: backend.request("GET", "/online") == [])
        unheard = send("nobody")
        assert state(unheard) == "pending"
        backend.request("DELETE", f"/commands/{unheard}")
        assert state(unheard) == "dropped"
        with backend.register("curious") as curious:
            curious.subscribe("cmd/#")
            queued = send("lamp")
            curious.settle()
            assert (state(queued), curious.payloads) == ("pending", [])
            backend.register("curious")
            curious.wait_until_closed()
        assert backend.request("GET", f"/commands/{uuid4()}") == 404
        with lamp:
            assert lamp.take(1) == [b"on"]
            wait_until(lambda: state(queued) == "delivered")
            backend.request("DELETE", "/devices/lamp")
            lamp.wait_until_closed()
        assert lamp.connect_refused() == NOT_AUTHORIZED
        with crashed(database):
            assert backend.request("GET", "/latest") == 503


class Fleet:
    """Devices that publish with QoS 1 and QoS 2 in turn, and receive their alarms with QoS 2.

    Each good reading has its own value, and about a tenth of the readings cause an alarm.
    Every hundredth payload is bad.
    """

    def __init__(self, devices):
        self.devices = devices
        self.qos_of_value, self.bad_topics = {}, set()
        self.published = 0

    def publish(self, count):
        for number in range(self.published, self.published + count):
            index = number % len(self.devices)
            device, qos = self.devices[index], 1 + index % 2
            topic = f"sensors/{device.client_id}"
            if number % 100 == 50:
                self.bad_topics.add(topic := f"{topic}/{number}")
                payload = BAD_PAYLOADS[number // 100 % len(BAD_PAYLOADS)]
            else:
                payload = -number if number % 11 else example.ALARM_ABOVE + 1 + number
                self.qos_of_value[payload] = qos
            device.publish(topic, payload, qos)
        self.published += count

    def publish_long_topic(self):
        device = self.devices[0]
        self.bad_topics.add(topic := f"sensors/{device.client_id}/{LONG_LEVEL}")
        device.publish(topic, 0.5)
        self.published += 1

    def acknowledged(self):
        return sum(len(device.acknowledged) for device in self.devices)

    def alarms(self):
        """Return the device's topic and the reading's id for each received alarm."""
        return [
            (f"sensors/{device.client_id}", json.loads(payload)["reading"])
            for device in self.devices
            for payload in device.payloads
        ]


def wait_until_stored(database, fleet):
    query = "SELECT count(DISTINCT value) FROM readings"
    wait_until(lambda: database.rows(query) >= [(len(fleet.qos_of_value),)], timeout_s=TIMEOUT_S)


def endure(backend, database, *, kills, devices, per_kill, restarts_database):
    """Kill the backend amid each burst of readings, and check the tables and the alarms."""
    chance = random.Random(1)  # noqa: S311
    with ExitStack() as stack:
        fleet = Fleet([])
        for kill in range(kills):
            with backend.running():
                for number in range(len(fleet.devices), devices):
                    device = backend.register(f"sensor-{number}", reconnects=True)
                    stack.enter_context(device).subscribe(f"alarms/sensor-{number}", qos=2)
                    fleet.devices.append(device)
                wait_until(lambda: all(device.is_online for device in fleet.devices))
                if kill % 2:  # the other kills may also meet a backlog
                    wait_until_stored(database, fleet)
                if restarts_database and kill == kills // 2:
                    fleet.publish(per_kill // 2)
                    with crashed(database):
                        fleet.publish(per_kill // 2)
                        wait_until(lambda: fleet.acknowledged() == fleet.published)
                        wait_until(lambda: "the handler waits" in backend.log.read_text())
                kill_at = fleet.published + chance.randrange(per_kill // 2, per_kill)
                fleet.publish(per_kill // 4)
                if kill == kills // 3:
                    fleet.publish_long_topic()
                fleet.publish(per_kill - per_kill // 4)
                wait_until(lambda kill_at=kill_at: fleet.acknowledged() >= kill_at)
            wait_until(lambda: not any(device.is_online for device in fleet.devices))
        with backend.running() as process:
            check(backend, database, fleet)
            process.terminate()
            process.wait(TIMEOUT_S)
    assert "Application shutdown complete" in backend.log.read_text()


def check(backend, database, fleet):
    wait_until(lambda: fleet.acknowledged() == fleet.published, timeout_s=TIMEOUT_S)
    # Both handlers have finished when they have reached each device's last reading.
    newest = {}
    for value, device in enumerate(fleet.devices, example.ALARM_ABOVE + 1 + fleet.published):
        topic = f"sensors/{device.client_id}"
        newest[topic], fleet.qos_of_value[value] = value, 2
        device.deliver(topic, value, qos=2)
    wait_until_stored(database, fleet)
    copies = Counter(stored(database))
    assert copies.keys() == fleet.qos_of_value.keys()
    # A QoS 1 publisher's resend is a new message, with its own row and its own alarm.
    assert {copies[value] for value, qos in fleet.qos_of_value.items() if qos == 2} == {1}
    high = database.rows(f"SELECT topic, id FROM readings WHERE value > {example.ALARM_ABOVE}")  # noqa: S608
    wait_until(lambda: set(fleet.alarms()) >= set(high), timeout_s=TIMEOUT_S)
    assert sorted(fleet.alarms()) == sorted(high)
    assert backend.request("GET", "/latest") == newest
    letters = backend.dead_letters()
    assert {letter["topic"] for letter in letters} == fleet.bad_topics
    assert all(all(device.session_present_flags[1:]) for device in fleet.devices)
    print(
        f"{len(copies)} good readings, {copies.total()} rows, {len(high)} alarms, "
        f"{len(fleet.bad_topics)} bad messages, {len(letters)} dead letters"
    )


def test_every_good_reading_is_stored_and_each_alarm_arrives_once(database, tmp_path):
    backend = Backend(tmp_path, database.address)
    endure(backend, database, kills=1, devices=4, per_kill=200, restarts_database=False)


def test_a_kill_of_all_attached_workers_disconnects_no_device(database, tmp_path):
    backend = Backend(tmp_path, database.address)
    with ExitStack() as broker, ExitStack() as devices:
        broker.enter_context(backend.broker())
        with backend.running(attached_workers=2):
            fleet = Fleet([backend.register(f"sensor-{number}") for number in range(4)])
            for device in fleet.devices:  # these devices do not reconnect
                devices.enter_context(device).subscribe(f"alarms/{device.client_id}", qos=2)
            assert backend.device("sensor-0", "wrong").connect_refused() == NOT_AUTHORIZED
            fleet.publish(200)
            wait_until(lambda: fleet.acknowledged() >= 100)
        fleet.publish(200)
        wait_until(lambda: fleet.acknowledged() == fleet.published)
        with backend.running(attached_workers=2):
            check(backend, database, fleet)
            assert backend.request("GET", "/online") == [one.client_id for one in fleet.devices]
            send = "POST", "/devices/nobody/commands?payload=on"
            command = f"/commands/{backend.request(*send)['id']}"
            assert backend.request("GET", command)["state"] == "pending"
            backend.request("DELETE", command)
            assert backend.request("GET", command) == {"state": "dropped", "reason": "cancelled"}
            devices.close()
            broker.close()
            assert backend.request("GET", "/online") == backend.request(*send) == 503


@pytest.mark.nightly
@pytest.mark.timeout(300 + 30 * KILLS)
def test_the_same_holds_from_a_wheel_through_many_kills_and_a_restart_of_the_database(
    database, tmp_path
):
    backend = Backend(tmp_path, database.address, install_wheel(tmp_path / "packages"))
    endure(backend, database, kills=KILLS, devices=20, per_kill=2000, restarts_database=True)
