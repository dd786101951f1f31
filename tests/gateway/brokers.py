"""The brokers at both ends of the uplink, as processes."""

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import yaml

from tests.gateway.uplink import HOST
from tests.support.npm import install
from tests.support.ports import free_port

MOSQUITTO = shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")
NATS = shutil.which("nats-server", path=Path(sys.executable).parent) or shutil.which("nats-server")
AEDES = "aedes@2.2.1"
RABBITMQ = shutil.which("rabbitmq-server")
START_S = 300

WITH_WRONG_CLOCK = """
import sys, time
skew_s, true_ns = int(sys.argv.pop(1)), time.time_ns
time.time_ns = lambda: true_ns() + skew_s * 10**9
time.time = lambda: time.time_ns() / 1e9
from broker_ext.cli import main
main()
"""


class BrokerProcess:
    """A broker with a folder of its own, which finds its data again after a stop."""

    survives_stops = True
    keeps_order = True
    needs_recorder = False
    knows_bridges = True
    """Whether it keeps RETAIN in the messages that it forwards to a bridge."""
    retains_for_wildcards = True
    qos_max = 2
    payload_bytes_max = 100 << 20

    def __init__(self, folder):
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.port = free_port()
        self._process = None

    def command(self):
        raise NotImplementedError

    async def start(self):
        with (self.folder / "log").open("a") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self.command(), cwd=self.folder, stdout=log, stderr=subprocess.STDOUT
            )
        async with asyncio.timeout(START_S):
            while self._process.returncode is None:
                with suppress(OSError):
                    _, writer = await asyncio.open_connection(HOST, self.port)
                    writer.close()
                    return
                await asyncio.sleep(0.05)
        raise RuntimeError(f"the broker does not start:\n{self.log()}")

    async def kill(self):
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    async def interrupt(self):
        """Stop the process in the harshest way that should lose no data."""
        await self.kill()

    def log(self):
        return (self.folder / "log").read_text()


class Durable(BrokerProcess):
    """amqtt-durable. skew_s: how wrong the wall clock is at the next start."""

    def __init__(self, folder, **options):
        super().__init__(folder)
        self.skew_s = 0
        config = {
            "listeners": {"default": {"bind": f"{HOST}:{self.port}"}},
            "plugins": {
                "amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True},
                "broker_ext.DurableSessionPlugin": {"data": "data", **options},
            },
        }
        (folder / "broker.yaml").write_text(yaml.safe_dump(config))

    def command(self):
        serve = "serve", "--config", "broker.yaml", "--admin", "off"
        return sys.executable, "-c", WITH_WRONG_CLOCK, str(self.skew_s), *serve

    async def dead_topics(self):
        """Return the topic of each dead letter."""
        ask = "outbox", "dead-letters", "--json", "--data", "data"
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            WITH_WRONG_CLOCK,
            "0",
            *ask,
            cwd=self.folder,
            stdout=subprocess.PIPE,
        )
        return [letter.get("topic") for letter in json.loads((await process.communicate())[0])]


class Mosquitto(BrokerProcess):
    """Mosquitto with persistence and long queues."""

    def __init__(self, folder, window, more=""):
        super().__init__(folder)
        (folder / "mosquitto.conf").write_text(
            f"listener {self.port} {HOST}\nallow_anonymous true\nuser root\nset_tcp_nodelay true\n"
            f"persistence true\npersistence_location {folder}/\n"
            f"max_queued_messages 1000000\nmax_inflight_messages {window}\n{more}"
        )

    def command(self):
        return MOSQUITTO, "-c", "mosquitto.conf"

    async def interrupt(self):
        """Mosquitto saves its queues only at a clean stop."""
        self._process.terminate()
        await self._process.wait()


class Nats(BrokerProcess):
    """NATS with JetStream. It repeats a message after ``ack_wait``, not when its client returns.

    It is not stopped: a message whose PUBREL meets its shutdown is passed on twice.
    """

    survives_stops = keeps_order = False
    knows_bridges = False
    payload_bytes_max = 1 << 20

    def __init__(self, folder):
        super().__init__(folder)
        (folder / "nats.conf").write_text(
            f"server_name: hub\nlisten: {HOST}:{free_port()}\njetstream {{store_dir: data}}\n"
            f'mqtt {{listen: "{HOST}:{self.port}", ack_wait: "3s"}}\n'
        )

    def command(self):
        return NATS, "-c", "nats.conf"


class Aedes(BrokerProcess):
    """aedes, from npm. It keeps everything in memory."""

    survives_stops = keeps_order = False
    needs_recorder = True

    def __init__(self, folder):
        super().__init__(folder)
        self._node = install(folder, AEDES)
        shutil.copy(Path(__file__).with_name("aedes.mjs"), folder)

    def command(self):
        return self._node, "aedes.mjs", str(self.port)


class RabbitMq(BrokerProcess):
    """RabbitMQ with its MQTT plugin. It is not stopped, because a start takes long."""

    survives_stops = retains_for_wildcards = knows_bridges = False
    qos_max = 1

    def __init__(self, folder):
        super().__init__(folder)
        (folder / "plugins").write_text("[rabbitmq_mqtt].\n")
        (folder / "rabbitmq.conf").write_text(
            f"listeners.tcp = none\nmqtt.listeners.tcp.1 = {HOST}:{self.port}\n"
            f"distribution.listener.interface = {HOST}\nmqtt.prefetch = 100\n"
        )
        self._mapper = None
        self._mapper_port = free_port()

    async def start(self):
        """Start the port mapper first, because Erlang would leave its own running as a daemon."""
        mapper = "epmd", "-address", HOST, "-port", str(self._mapper_port)
        self._mapper = await asyncio.create_subprocess_exec(*mapper)
        await super().start()

    def command(self):
        variables = {
            "HOME": self.folder,
            "ERL_EPMD_ADDRESS": HOST,
            "ERL_EPMD_PORT": self._mapper_port,
            "RABBITMQ_NODENAME": "hub@localhost",
            "RABBITMQ_DIST_PORT": free_port(),
            "RABBITMQ_CONFIG_FILE": self.folder / "rabbitmq.conf",
            "RABBITMQ_ENABLED_PLUGINS_FILE": self.folder / "plugins",
            "RABBITMQ_MNESIA_BASE": self.folder / "data",
            "RABBITMQ_LOGS": "-",
        }
        return "env", *(f"{name}={value}" for name, value in variables.items()), RABBITMQ

    async def kill(self):
        """The start script passes SIGTERM on to the broker, which would outlive a SIGKILL."""
        for process in (self._process, self._mapper):
            if process is not None and process.returncode is None:
                process.terminate()
                await process.wait()
