"""Each program of the manual and of the examples, against one table of ordinary troubles.

    bad_message   A payload cannot be parsed.
    violations    200 readings in a row violate NOT NULL or CHECK.
    outage        The database is locked or down, until the program has met an error.
    no_broker     The broker is down at the start, and is killed later.

A new program needs a row in TABLE, or an entry in COMMANDERS if the program only sends commands.
test_login_recipes.py has the fifth trouble: a device that poses as another device.
"""

import json
import math
import re
import secrets
import time
from enum import Enum
from pathlib import Path

import pytest

from interop.support import manual_programs as programs
from interop.support.deployment import deployment, kill
from interop.support.manual_programs import block_with, edit, example, reading
from tests.broker_ext.access.deployment import printed
from tests.support.device import Device
from tests.support.ports import is_listening
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.campaign

__all__ = ["deployment"]


class Outcome(Enum):
    """What a program does in a trouble. No outcome loses a good message."""

    HOLDS = (
        "The program handles all good messages by itself, and an operator can find bad messages."
    )
    RETRIES = "The same, but violations and outages cause retries."
    FAILS = "The program fails with an error, as the manual says. A restart gets all good messages."


HOLDS, RETRIES, FAILS = Outcome
TROUBLES =                       ("bad_message", "violations", "outage", "no_broker")  # fmt: skip
TABLE = {
    programs.Readme:             (HOLDS,         None,         None,     None),
    programs.Tutorial:           (HOLDS,         None,         None,     None),
    programs.Existing:           (HOLDS,         None,         None,     None),
    programs.Receiving:          (HOLDS,         HOLDS,        HOLDS,    None),
    programs.Embedding:          (HOLDS,         HOLDS,        HOLDS,    None),
    programs.Attached:           (HOLDS,         HOLDS,        HOLDS,    HOLDS),
    programs.Batches:            (HOLDS,         HOLDS,        HOLDS,    None),
    programs.Ordered:            (HOLDS,         HOLDS,        FAILS,    None),
    programs.Django:             (HOLDS,         HOLDS,        HOLDS,    None),
    programs.DjangoOnSqlite:     (HOLDS,         HOLDS,        HOLDS,    None),
    programs.WebReadings:        (HOLDS,         HOLDS,        HOLDS,    None),
    programs.WebhookReceiver:    (HOLDS,         RETRIES,      RETRIES,  HOLDS),
    programs.Follower:           (FAILS,         FAILS,        FAILS,    HOLDS),
    programs.PostgreSqlFollower: (FAILS,         FAILS,        FAILS,    HOLDS),
    programs.AsyncioFollower:    (FAILS,         None,         None,     HOLDS),
    programs.NodeFollower:       (FAILS,         None,         None,     HOLDS),
    programs.Dashboard:          (FAILS,         None,         None,     None),
    programs.Warehouse:          (FAILS,         FAILS,        HOLDS,    None),
    programs.Mail:               (HOLDS,         None,         RETRIES,  None),
    programs.TutorialHeater:     (HOLDS,         None,         None,     FAILS),
    programs.Heater:             (HOLDS,         None,         None,     FAILS),
    programs.PahoDevice:         (HOLDS,         None,         None,     FAILS),
    programs.ReplyingDevice:     (HOLDS,         None,         None,     FAILS),
    programs.AiomqttDevice:      (HOLDS,         None,         None,     FAILS),
    programs.SleepingDevice:     (FAILS,         None,         None,     FAILS),
}  # fmt: skip
"""None means that the trouble does not apply to the program."""

BAD_PAYLOADS = [
    b"n/a",
    b"",
    b'{"temp": 1}',
    b"null",
    b"[1]",
    b"\xff\xfe\xfd",
    b'{"celsius": "1\0"}',
]
ODD_PAYLOADS = [b"21.5", b"[" * 5000, *map(reading, [None, math.nan, "off", {"value": 1}, 10**400])]
"""Further payloads that the model must reject."""
FIRST_ATTEMPT_S = 3
"""Enough for a program to start and try to connect, which nothing signals."""
DATABASE_ERROR = r"OperationalError|PoolTimeout|AdminShutdown"


EACH_MERGE = {
    programs.Readme,
    programs.Tutorial,
    programs.Receiving,
    programs.Attached,
    programs.WebhookReceiver,
    programs.Follower,
    programs.PahoDevice,
}
"""One program of each way to receive messages. The other rows are ``nightly``."""


def column(trouble):
    cells = ((kind, row[TROUBLES.index(trouble)]) for kind, row in TABLE.items())
    cases = [
        pytest.param(
            kind, cell, id=kind.__name__, marks=() if kind in EACH_MERGE else pytest.mark.nightly
        )
        for kind, cell in cells
        if cell
    ]
    return pytest.mark.parametrize(("kind", "outcome"), cases)


def too_long(topic):
    """Return a topic that is too long for an index of PostgreSQL."""
    return topic + secrets.token_hex(2000)


@column("bad_message")
def test_bad_message(deployment, kind, outcome):
    program = kind(deployment).started()
    bad = [(program.topic, payload) for payload in BAD_PAYLOADS]
    if program.has_wildcard:
        bad.append((too_long(program.topic), reading(999)))
    good = range(1, len(bad) + 1)
    with program.sensor() as sensor:
        for (topic, payload), value in zip(bad, good, strict=True):
            sensor.deliver(topic, payload)
            sensor.deliver(program.topic, reading(value))
    if outcome is FAILS:
        wait_until(program.has_failed)
        program.is_repaired = True
        program.install()
        program.restart()
        wait_until(lambda: program.has(good))
    else:
        wait_until(lambda: program.has(good))
        wait_until(lambda: program.count_failures() + program.has([999]) >= len(bad))
        program.restart()
        program.send([100])
        wait_until(lambda: program.has([100]))


@column("violations")
def test_violations(deployment, kind, outcome):
    """A run of retries would slow a handler down, so the bad rows must become dead letters."""
    program = kind(deployment).started(is_constrained=True)
    good = range(1, 51)
    program.send([*[float("nan")] * 100, *[-1] * 100, *good])  # SQLite stores NaN as NULL
    if outcome is FAILS:
        wait_until(program.has_failed)
        kill(program.process)
        program.database.rows("DROP TABLE readings")
        program.install()
        program.query += " WHERE payload BETWEEN 1 AND 50"  # the new table also gets the bad rows
        program.restart()
    else:
        failures = 100 * program.readers + 100
        wait_until(lambda: deployment.count("dead" if outcome is HOLDS else "waiting") == failures)
    wait_until(lambda: program.has(good))


@column("outage")
def test_outage(deployment, kind, outcome):
    program = kind(deployment).started()
    with program.sensor() as sensor, program.database.outage():
        sensor.deliver(program.topic, *map(reading, [1, 2, 3]))
        wait_until(lambda: re.search(DATABASE_ERROR, deployment.logs()))
        if outcome is FAILS:
            wait_until(program.has_failed)
        else:
            wait_until(lambda: bool(deployment.count("waiting")) == (outcome is RETRIES))
    if outcome is FAILS:
        program.restart()
    wait_until(lambda: program.has([1, 2, 3]), timeout_s=2 * TIMEOUT_S)
    assert deployment.count("dead") == 0
    assert len(set(program.values())) == len(program.values())


@column("no_broker")
def test_no_broker(deployment, kind, outcome):
    """Devices fail at the start, because `connect_async` would hide a wrong port or certificate."""
    program = kind(deployment)
    program.install()
    program.process = program.launch()
    if outcome is FAILS:
        wait_until(program.has_failed)
        program.restart()
    else:
        time.sleep(FIRST_ATTEMPT_S)
        deployment.serve()
        wait_until(program.is_ready)
    program.send([1])
    wait_until(lambda: program.has([1]))
    kill(deployment.broker)
    deployment.serve()
    program.send([2])
    wait_until(lambda: program.has_ended() or program.has([2]), "the program lives, but is deaf")
    if program.has_ended():
        assert outcome is FAILS
        assert program.has_failed()
        program.restart()
        wait_until(lambda: program.has([2]))


@pytest.mark.parametrize("kind", [programs.Receiving, programs.Batches, programs.Ordered])
def test_the_model_rejects_each_bad_payload_and_ignores_other_fields(deployment, kind):
    program = kind(deployment)
    program.parser = block_with("receiving", "BaseModel")
    program.started()
    bad = (BAD_PAYLOADS + ODD_PAYLOADS) * 10
    batteries = [80, 87.5, 255, None, math.nan, {"volts": 3}]
    good = [json.dumps({"celsius": value, "battery": one}) for value, one in enumerate(batteries)]
    with program.sensor() as sensor:
        sensor.deliver(program.topic, *bad, *good)
    wait_until(lambda: program.values() == list(range(len(good))))
    wait_until(lambda: deployment.count("dead") == len(bad))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "outcome"),
    [(programs.Receiving, RETRIES), (programs.Batches, RETRIES), (programs.Ordered, FAILS)],
)
def test_a_mistyped_attribute_of_the_model_rejects_no_message(deployment, kind, outcome):
    program = kind(deployment)
    program.install()
    mistyped = edit(program.text(), "data.celsius", "data.celcius")
    deployment.write(program.source, mistyped)
    program.start()
    with program.sensor() as sensor:
        sensor.deliver(program.topic, reading(1))
    wait_until(program.has_failed if outcome is FAILS else lambda: deployment.count("waiting"))
    program.install()
    program.restart()
    wait_until(lambda: program.has([1]))
    assert deployment.count("dead") == 0


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [programs.Django, programs.DjangoOnSqlite])
def test_django_rejects_a_run_of_readings_that_are_not_finite(deployment, kind):
    """Unlike in `violations`, the program is as printed, without IntegrityError in `reject_on`."""
    program = kind(deployment)
    program.install()
    deployment.write(program.source, printed("frameworks", program.source))
    program.start()
    with program.sensor() as sensor:
        sensor.deliver(program.topic, *["nan", '"nan"', "inf", '"inf"', '"-inf"'] * 40, "1")
    wait_until(lambda: program.values() == [1])
    wait_until(lambda: deployment.count("dead") == 200)


@pytest.mark.nightly
def test_django_does_not_retry_a_topic_that_is_too_long_for_its_column(deployment):
    program = programs.Django(deployment).started()
    with program.sensor() as sensor:
        sensor.deliver(too_long(program.topic), reading(1))
    wait_until(lambda: deployment.count("dead") == 1)


@pytest.mark.parametrize("kind", [programs.Heater, programs.PahoDevice, programs.ReplyingDevice])
def test_a_device_that_the_broker_refuses_says_so(deployment, kind):
    program = kind(deployment)
    program.install()
    deployment.write("passwd", "")
    deployment.configure(access={"password_file": "passwd"})
    deployment.serve()
    program.launch()
    wait_until(lambda: "refused" in deployment.log())


@pytest.mark.parametrize("kind", [programs.Heater, programs.PahoDevice])
def test_a_device_that_exits_at_a_temporary_fault_gets_its_commands_again(deployment, kind):
    program = kind(deployment).started()
    deployment.write("reader.py", "import os\ndef parse(payload): os._exit(1)")
    kill(program.process)
    program.send([1, 2])
    assert program.launch().wait(TIMEOUT_S) == 1
    program.install()
    program.restart()
    wait_until(lambda: program.has([1, 2]))


def test_bad_message_for_the_flask_panel(deployment):
    deployment.write("program.py", printed("frameworks", "panel.py"))
    deployment.python("program.py")
    wait_until(lambda: is_listening(deployment.http_port))
    for lamp, payload in enumerate([*BAD_PAYLOADS, b"on"]):
        deployment.http("PUT", f"/lamps/{lamp}", payload)
    assert deployment.http("GET", "/lamps")["states"][f"lamps/{len(BAD_PAYLOADS)}"] == "on"


# ---------------------------------------------------------------------- programs that only send

COMMANDERS = {
    "commands.py": example("commands.py"),
    "open_orders": block_with("commander", "open_orders"),
    "commander_asyncio.py": printed("commander", "commander_asyncio.py"),
    "send_command.py": edit(printed("standalone", "send_command.py"), "dev-1", "dev-2"),
    "web_commands.py": example("web_commands.py"),
}


@pytest.mark.parametrize("name", COMMANDERS)
def test_no_broker_for_a_command(deployment, name):
    def outcome():
        return deployment.http("GET", "/commands/1")["state"] if is_web else deployment.log()

    deployment.configure(receipts=["cmd/#"], events=True)
    deployment.serve()
    with Device(deployment.port, "dev-2") as device:
        device.subscribe("cmd/dev-2")
    kill(deployment.broker)
    deployment.write("program.py", COMMANDERS[name])
    deployment.setenv("MQTT_PASSWORD", "secret")
    if is_web := name == "web_commands.py":
        deployment.uvicorn()
        wait_until(lambda: is_listening(deployment.http_port))
        deployment.http("PUT", "/commands/1", b'{"device": "dev-2", "payload": "open"}')
    else:
        deployment.python("program.py", str(deployment.port), "dev-2")
        wait_until(lambda: list(Path().glob("*.db")))
    deployment.serve("second.log")
    wait_until(lambda: "connected client=" in deployment.log("second.log"))
    kill(deployment.broker)
    deployment.serve()
    with device:
        wait_until(lambda: "delivered" in outcome())


@pytest.mark.parametrize(("page", "name"), [("attach", "night.py"), ("libraries", "keep_group.py")])
def test_no_broker_for_a_script(deployment, page, name):
    text = block_with(page, f"# {name}").replace("/var/lib/amqtt-durable", "data")
    deployment.write("program.py", text)
    assert deployment.python("program.py").wait(TIMEOUT_S) != 0
    assert re.search("no broker is running|ConnectionRefusedError", deployment.log())
