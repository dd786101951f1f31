"""Programs attach over the network, with the manual's files for nginx and for a cluster.

A device publishes numbered readings through each fault. The handler stores each reading, and
answers it. Both directions have QoS 2, so an answer that arrives twice was published twice.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import sqlite3
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trustme
import yaml
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from tests.broker_ext.access.deployment import printed, program, users, write
from tests.broker_ext.access.nginx import Nginx, require_nginx
from tests.broker_ext.cluster.hosts import SERVE, generated, loopback_names
from tests.support.device import Device
from tests.support.ports import is_listening
from tests.support.processes import START_S, background, run, serving
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.linux("nginx"), pytest.mark.timeout(600)]

RECOVERY_S = 120
BACKEND = """
import os
import sqlite3
import time

from broker_ext import DurableBroker

broker = DurableBroker(attach=os.environ["BROKER_URL"])
db = sqlite3.connect("ledger.db", timeout=60, isolation_level=None, check_same_thread=False)


@broker.handler("readings", "sensors/+", payload=int)
def store(message):
    db.execute("INSERT OR IGNORE INTO readings VALUES (?, ?)", (message.id, message.data))
    message.publish("cmd/meter", message.payload, qos=2)
    time.sleep(0.02)  # so that a fault interrupts a call


broker.run()
"""
BALANCER = """
listen attach
    mode tcp
    balance roundrobin
    timeout connect 5s
    timeout client 1m
    timeout server 1m
    bind {0}:9443
    server a {0}:8443
    server b {1}:8443
    server c {2}:8443
"""


class Ledger(ExitStack):
    """The replicas of the backend, and a device that compares their work with what it has sent."""

    def __init__(self):
        super().__init__()
        self.device = None
        self._sent = self._started = 0
        write("backend.py", BACKEND)
        self._db = self.enter_context(
            closing(sqlite3.connect("ledger.db", timeout=60, check_same_thread=False))
        )
        self._db.execute("CREATE TABLE readings (id PRIMARY KEY, number)")

    def connect(self, host, port, ca_file, user, password):
        self.device = Device(port, user, reconnects=True)
        self.device.paho.username_pw_set(user, password)
        self.device.paho.tls_set(ca_file)
        self.device.paho.connect(host, port)
        self.device.paho.loop_start()
        self.callback(self.device.disconnect)
        wait_until(lambda: self.device.is_online)
        self.device.subscribe("cmd/meter", qos=2)

    def start_replica(self):
        self._started += 1
        log = Path(f"replica-{self._started}.log")
        with log.open("w") as output:
            replica = self.enter_context(background([sys.executable, "backend.py"], stderr=output))
        wait_until(lambda: "attached to" in log.read_text(), timeout_s=RECOVERY_S)
        return replica

    def survives(self, fault):
        """Cause a fault amid a backlog, and wait until the backlog has been answered."""
        before, self._sent = self._sent, self._sent + 40
        for number in range(before, self._sent):
            self.device.publish("sensors/meter", number, qos=2)
        wait_until(lambda: len(self.device.received) > before, timeout_s=RECOVERY_S)
        fault()
        wait_until(lambda: len(set(self.device.payloads)) == self._sent, timeout_s=RECOVERY_S)
        self.device.settle()
        stored = [number for (number,) in self._db.execute("SELECT number FROM readings")]
        assert sorted(stored) == list(range(self._sent))
        assert sorted(map(int, self.device.payloads)) == list(range(self._sent))


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Ledger() as made:
        yield made
    for log in sorted(tmp_path.glob("**/*.log")):  # pytest shows them if the test has failed
        print(log, log.read_text()[-3000:], sep="\n")


class Proxied:
    """`serve` behind nginx, as on the page `proxies`. Both run until ``exits`` is closed."""

    def __init__(self, exits, monkeypatch, allowed):
        require_nginx()
        self._exits = exits
        self._files = Nginx({"10.0.0.0/24": allowed})
        self.ports, self.url = self._files.ports, self._files.dashboard.rstrip("/")
        self._authority = trustme.CA()
        self._authority.cert_pem.write_to_path("ca.crt")
        self._issue_certificate()
        option = self._files.file("proxied.yaml, under behind_proxy")
        config = re.sub(
            "(?m)^ *behind_proxy.*\n", rf"\g<0>{option}", self._files.file("proxied.yaml")
        )
        write("proxied.yaml", config)
        write("passwd", users("meter"))
        write("nginx.conf", self._files.file("nginx.conf"))
        self._start_broker()
        self._start_nginx()
        monkeypatch.setenv("BROKER_URL", self.url)
        monkeypatch.setenv("AMQTT_DURABLE_CA_FILE", "ca.crt")
        monkeypatch.setenv("AMQTT_DURABLE_TOKEN_FILE", shutil.copy("attach.token", "backend.token"))

    def _issue_certificate(self):
        issued = self._authority.issue_cert("localhost")
        issued.cert_chain_pems[0].write_to_path("server.crt")
        issued.private_key_pem.write_to_path("server.key")

    def _start_broker(self):
        at = "--config", "proxied.yaml", "--admin", f"127.0.0.1:{self.ports[8080]}"
        self._broker = self._exits.enter_context(serving(*at))

    def _start_nginx(self):
        file = Path("nginx.conf").absolute()
        command = [program("nginx"), "-c", file, "-g", f"daemon off; pid {file}.pid;"]
        self._nginx = self._exits.enter_context(background(command, stop=signal.SIGTERM))
        wait_until(lambda: is_listening(self.ports[443]))

    def kill_broker(self):
        self._broker.signal(signal.SIGKILL)
        self._start_broker()

    def renew_certificate(self):
        """A restart of nginx, unlike a reload, cuts every connection."""
        self._issue_certificate()
        self._nginx.terminate()
        self._nginx.wait(START_S)
        self._start_nginx()

    def replace_token(self):
        old, new = Path("attach.token").read_text(), os.urandom(16).hex()
        write("attach.token", old + new)
        assert run("reload").code == 0
        write("next.token", new).replace("backend.token")
        write("attach.token", new)
        assert run("reload").code == 0


def stop(replica):
    replica.terminate()
    assert replica.wait(START_S) == 0


def test_replicas_behind_nginx_miss_no_reading_and_answer_each_once(ledger, monkeypatch):
    proxied = Proxied(ledger, monkeypatch, allowed="127.0.0.1")
    first, second = ledger.start_replica(), ledger.start_replica()
    ledger.connect("localhost", proxied.ports[8883], "ca.crt", "meter", "pw")
    (queue,) = json.loads(run("outbox", "backlog", "--json").out)
    assert queue["handler"]["addresses"] == ["127.0.0.1 via 127.0.0.1"] * 2
    ledger.survives(lambda: stop(first))
    ledger.start_replica()
    ledger.survives(second.kill)
    ledger.survives(proxied.renew_certificate)
    ledger.survives(proxied.replace_token)
    ledger.survives(proxied.kill_broker)


def test_a_script_sends_a_command_once_through_nginx(ledger, monkeypatch):
    proxied = Proxied(ledger, monkeypatch, allowed="127.0.0.1")
    ledger.connect("localhost", proxied.ports[8883], "ca.crt", "meter", "pw")
    for _ in range(2):
        broker = DurableBroker(attach=proxied.url)
        broker.send_blocking("meter", "reset", id="order-1", expiry="1h")
        assert broker.outcome_blocking("order-1", START_S).state == "delivered"
    assert ledger.device.texts(1) == ["reset"]


def test_nginx_refuses_a_program_at_another_address_despite_its_token(ledger, monkeypatch):
    proxied = Proxied(ledger, monkeypatch, allowed="127.0.0.2")
    with pytest.raises(BrokerError, match="403"):
        DurableBroker(attach=proxied.url).start_thread()


async def start_cluster(hosts):
    """Add the printed section `admin` to each node. Returns the owner, and then the standbys."""
    token = write("attach.token", os.urandom(16).hex())
    section = printed("cluster", "broker.yaml, above cluster").replace("/etc/amqtt-durable/", "")
    for host in hosts:
        shutil.copy(token, host.folder)
        with host.config() as (_, options):
            options.update(yaml.safe_load(section.replace('":', f'"{host.name}:')))
        host.start("nats")
        host.start("node", SERVE[: SERVE.index("--admin")])
    for host in hosts:
        await host.ready()
    owner = (await hosts[0].ask())["owner"]
    return sorted(hosts, key=lambda host: host.name != owner)


@pytest.mark.parametrize("has_balancer", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_a_program_follows_the_owner_of_a_cluster(ledger, tmp_path, monkeypatch, has_balancer):
    names = loopback_names()
    hosts = ledger.enter_context(generated(tmp_path / "cluster", names))
    owner, standby, _ = asyncio.run(start_cluster(hosts))
    shutil.copy(owner.folder / "mqtt-ca.pem", ".")
    commands = printed("cluster", "Attach to the cluster")
    for letter, name in zip("abc", names, strict=True):
        commands = commands.replace(f"{letter}.example", name)
    for name, value in re.findall(r"export (\w+)=(.+)", commands):
        monkeypatch.setenv(name, value)
    if has_balancer:
        file = write("haproxy.cfg", BALANCER.format(*names))
        ledger.enter_context(background([program("haproxy"), "-f", file]))
        monkeypatch.setenv("BROKER_URL", f"https://{names[0]}:9443")
    replica = ledger.start_replica()
    ledger.connect(standby.name, 8883, "mqtt-ca.pem", "device", "secret")

    def move():
        assert run("cluster", "--data", str(standby.data), "--move", standby.name).code == 0

    ledger.survives(lambda: owner.send(signal.SIGKILL))
    ledger.survives(move)
    assert replica.poll() is None
