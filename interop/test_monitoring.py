"""Each health check reaches every view and an alert, and a healthy day raises no alert."""

import asyncio
import inspect
import os
import random
import re
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from broker_ext.access.expiry import Validity
from broker_ext.admin import health
from broker_ext.admin.control import Control
from broker_ext.admin.listener import AdminListener
from broker_ext.admin.operations import Operations
from broker_ext.admin.parked import outbox_parked
from broker_ext.config.bridges import bridges_settings
from broker_ext.config.settings import AdminSettings
from broker_ext.config.silence import silence_rules
from broker_ext.config.sinks import WebhookSettings
from broker_ext.inline.publish_checks import encode_command, encode_output
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.sinks.qos0_buffer import Qos0Drop
from interop.support.prometheus import FIRING, check_alerts, require, scrape
from tests.broker_ext.admin.conftest import chromium
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import Page, link_to
from tests.broker_ext.admin.fake_cluster import OWNER, FakeCluster
from tests.broker_ext.admin.steps import park
from tests.broker_ext.attach.programs import Host
from tests.broker_ext.bridges.steps import OUT, bridge, bridged, connected, options
from tests.broker_ext.inline.conftest import data_directory
from tests.storage.harness import OnDisk
from tests.support.cases import nightly_except
from tests.support.manual import blocks, sh
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.retention import run_retention
from tests.support.waiting import until

__all__ = ["chromium", "data_directory"]


@asynccontextmanager
async def monitored(folder, monkeypatch, **settings):
    """Yield a broker with its admin API, and with the surroundings that its checks look at."""
    require("promtool")
    site = SimpleNamespace(is_listening=True, keys=[], validities=[], is_failing=False)
    site.is_outdated, site.checks_left, site.is_shut = False, 0, False
    site.disk = SimpleNamespace(total=10**12, free=10**11)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: site.disk)
    async with running(**settings) as site.broker:
        core, validities = site.broker.core, site.validities.copy
        checks = health.Health(
            core,
            folder,
            lambda: site.is_listening,
            site.keys,
            validities,
            has_failing_access_server=lambda: site.is_failing,
            has_outdated_files=lambda: asyncio.sleep(0, site.is_outdated),
            password_checks_left=lambda: site.checks_left,
            shuts_out_programs=lambda: site.is_shut,
        )
        operations = Operations(core, validities=validities)
        listener = AdminListener(operations, checks, AdminSettings(bind="127.0.0.1:0"), folder, ())
        control = Control(operations, checks, folder)
        listener.start()
        control.start()
        site.url = listener.url
        try:
            yield site
        finally:
            await listener.stop()
            await control.stop()
            core.cluster = None


CHECKS = {
    "listeners": ("HealthCheckWarns", "listeners are not open"),
    "store": ("StoreDoesNotWrite", "publishers wait"),
    "disk": ("HealthCheckWarns", "3% of the disk"),
    "sessions": ("HealthCheckWarns", "90% of max_messages|max_messages is at 9 of 10"),
    "sinks": ("SinkDown", "cannot deliver|erp has 1 queued: failing"),
    "qos0": ("HealthCheckWarns", "erp has dropped 1 QoS 0"),
    "bridge_version": ("HealthCheckWarns", "set version: 4"),
    "handlers": ("ProgramAbsent", "program.absent|without their program|program is stopped"),
    "acl": ("FleetIsShutOut", "fleet denied|ACL denies"),
    "acl_backlog": ("AclDeniesBacklog", "ACL backlog|denies queued messages"),
    "access": ("HealthCheckWarns", "access file cannot be loaded"),
    "attach": ("HealthCheckWarns", "no program can attach"),
    "passwords": ("HealthCheckWarns", "2,000 password check"),
    "retained": ("HealthCheckWarns", "90% of max_retained_messages"),
    "delayed": ("HealthCheckWarns", "new delays are refused"),
    "expired": ("DelayedMessagesExpired", "delayed expired|never published|have expired before"),
    "blocked": ("CommandsBlocked", "commands.blocked|denied,? or refused"),
    "restored": ("CommandsGivenUp", "commands restored|given up|never sent"),
    "commands": ("HealthCheckWarns", "new ids are refused"),
    "silence": ("HealthCheckWarns", "a source is not watched"),
    "filters": (
        "FilterMatchesNothing",
        "filter unmatched|filter was changed|filters? that",
    ),
    "parked": (
        "ParkedMessagesExpireSoon",
        "left queued|is parked|at risk: 1|nothing delivers",
    ),
    "withheld": ("MessagesWithheld", "withheld(?!:)|withholds? messages"),
    "restarts": ("ProcessKeepsCrashing", "crashes|keeps crashing"),
    "logins": ("HealthCheckWarns", "login check has failed"),
    "topics": ("HealthCheckWarns", "access server fails"),
    "tokens": ("HealthCheckWarns", "tokens are refused"),
    "witness": ("WitnessFailing", "witness_file does not answer"),
    "certificates": ("CertificateNeedsRenewal", "expires at"),
    "cluster": ("ClusterHasNoStandby", "no other node could take over"),
    "log": ("HealthCheckWarns", "NATS servers do not answer"),
}
"""The alert of each check, and a pattern for the words in which the views state the finding."""
KINDS = {name: kind for kind, (name, _) in health.WARNINGS.items()}
KINDS["handlers"] = ProblemKind.PROGRAM_ABSENT


async def upset_by_traffic(broker, check):
    publisher = await broker.connect(clean=True)
    match check:
        case "sessions":
            await broker.offline_session(b"device", b"cmd")
            await publisher.deliver(b"cmd", *[b"1"] * 9)
        case "sinks":
            await publisher.deliver(b"orders", b"1")
            await until(lambda: broker.core.sinks.sinks[0].trouble)
        case "qos0":
            broker.core.sinks.sinks[0]._drop_qos0(Qos0Drop(1, "HTTP 500"))
        case "bridge_version":
            await connected(broker)
            bridge(broker)._silent_websockets.add(bridge(broker).address)
        case "retained":
            for number in range(9):
                publisher.publish(b"state/%d" % number, b"1", 0, retain=True)
            await until(lambda: len(broker.core.retained) == 9)
        case "delayed":
            await broker.core.publisher.publish(encode_output("cmd/1", "close", delay="1d"))
        case "commands":
            await broker.core.publisher.publish(encode_command("door", "", delay="1d", expiry=1))
        case "silence":
            for topic in (b"sensors/1", b"sensors/2"):
                await publisher.deliver(topic, b"1")
        case "parked":
            await park(broker, b"crm", "leads")
            await publisher.deliver(b"leads", b"1")
            broker.clock.advance(ms=5 * 86_400_000)
            await broker.core.parked.look()


async def upset(site, check):
    broker, core, now_ms = site.broker, site.broker.core, site.broker.clock.now_ms()
    match check:
        case "listeners" | "topics" | "access" | "passwords" | "attach":
            site.is_outdated, site.is_shut = check == "access", check == "attach"
            site.is_listening, site.is_failing = check != "listeners", check == "topics"
            site.checks_left = 2000 if check == "passwords" else 0
        case "store":
            core.committer.is_nearly_full = True
            core.committer.note_space = lambda **_: None
        case "disk":
            site.disk.free = site.disk.total * 0.03
        case "sessions" | "sinks" | "qos0" | "bridge_version" | "retained" | "parked":
            await upset_by_traffic(broker, check)
        case "delayed" | "commands" | "silence":
            await upset_by_traffic(broker, check)
        case "logins":
            core.events.problems.login_check_failed(now_ms)
        case "tokens":
            site.keys.append(SimpleNamespace(current=()))
        case "witness":
            core.settings = replace(core.settings, witness_file="/mnt/witness/file")
            broker.store.witness_trouble = "witness_file does not answer"
        case "certificates":
            ends = datetime.fromtimestamp(now_ms / 1000, UTC) + timedelta(days=1)
            site.validities.append(("tls", Validity("certificate", ends - timedelta(90), ends)))
        case "cluster":
            core.cluster = FakeCluster(OWNER)
            leader = (await core.cluster.servers())[:1]
            core.cluster.servers = lambda: asyncio.sleep(0, leader)
        case "log":
            core.cluster = FakeCluster()
            core.cluster.servers = lambda: asyncio.sleep(0, [])
        case _:
            core.events.problems.note(KINDS[check], b"", "Details.", now_ms, is_new=True)


def test_no_check_is_left_out():
    names = re.findall(r'Check\(\s*"([\w ]+)"', inspect.getsource(health))
    assert {*names, *KINDS} == set(CHECKS)


@pytest.mark.parametrize("check", nightly_except(["store", "logins", "handlers"], CHECKS))
async def test_a_check_shows_once_in_each_view(check, tmp_path, monkeypatch, chromium):
    alert, words = CHECKS[check]
    hook = WebhookSettings(name="erp", filters=("orders",), url=f"http://127.0.0.1:{free_port()}/")
    limits = {"max_messages": 10, "max_retained_messages": 10, "max_delayed_messages": 1}
    limits |= {"silence": silence_rules({"sensors/+": "1d"}), "max_silence_sources": 1}
    limits |= {"max_open_command_bytes": 800}
    async with (
        running() as hub,
        monitored(
            tmp_path,
            monkeypatch,
            sinks=(hook,),
            bridges=bridged(hub.port) if check == "bridge_version" else (),
            **limits,
        ) as site,
    ):
        await upset(site, check)
        for line in ("health", "problems", "top --once", "history"):
            text = " ".join((await command(tmp_path, *line.split())).output.split())
            assert len(re.findall(words, text)) == 1, text
        assert f'"name": "{check}"' in (await command(tmp_path, "problems", "--json")).output

        def look():
            page = Page(chromium)
            chromium.get(link_to(site.url, (tmp_path / "admin.token").read_text().strip()))
            page.shows("connection", ".facts")
            page.until(lambda: len(re.findall(words, page.text(".need [role=status]"))) == 1)
            chromium.get("about:blank")
            return scrape(site.url)

        samples = await asyncio.to_thread(look)
    (state,) = (value for name, value in samples.items() if f'check="{check}"' in name)
    assert float(state) > 0
    series = {name: f"{float(value):f}x10" for name, value in samples.items()}
    check_alerts(tmp_path, [(series, [alert])], minutes=10)


@pytest.mark.campaign
@pytest.mark.nightly
@pytest.mark.timeout(900)
async def test_a_healthy_day_raises_no_alert(tmp_path, monkeypatch):
    """The fleet publishes twenty readings a minute, and 1 % of the payloads are bad.

    Two gateways stay online, and ten devices wake for each reading. All announce themselves on a
    denied topic after each CONNECT. The worker is recycled every 17 minutes, and a deploy takes a
    minute every four hours.
    As a control, the day is followed by ten minutes without the program.
    """
    chance = random.Random(1)  # noqa: S311 - picks the bad payloads
    day = 24 * 60
    scrapes, online, stored = [], {}, []

    async def store(messages):
        stored.extend([float(message.payload) for message in messages])

    async def publish(name, readings, *, sleeps=False):
        if name not in online:
            online[name] = await broker.connect(name)
            await online[name].deliver(b"forbidden/discovery/" + name, b"{}")
        payloads = [b"bad" if chance.random() < 0.01 else b"20.5" for _ in range(readings)]
        await online[name].deliver(b"s/" + name, *payloads)
        if sleeps:
            await online.pop(name).disconnect()

    async def run_timers():
        for _ in range(2):
            await broker.settled()
            broker.clock.advance(ms=30_000)
            await core.look_at_outbox()
            await core.handlers.look()
            await host.attachments.look()
        await core._sample()
        await run_retention(core)

    options = {"retain_for_s": 3600, "history_filters": ("s/#",), "max_bytes": 10**8}
    backend = OnDisk("sqlite", tmp_path / "store")
    async with monitored(tmp_path, monkeypatch, backend=backend, **options) as site:
        broker, core, host, worker = site.broker, site.broker.core, Host.of(site.broker), None
        broker.slow = True  # so that the hooks act as an ACL
        for minute in range(day + 10):
            is_absent = minute % 240 == 100 or minute > day
            if worker and (is_absent or minute % 17 == 0):
                await worker.stop()
                worker = None
            if not (worker or is_absent):
                worker = await host.start(store, reject_on=ValueError, batch=100 + minute // 240)
            await asyncio.gather(
                publish(b"north", 10),
                publish(b"south", 9),
                publish(b"%d" % (minute % 10), 1, sleeps=True),
            )
            await core.handlers.idle()
            await run_timers()
            scrapes.append(await asyncio.to_thread(scrape, site.url))
    assert 0.98 < len(stored) / (20 * day) < 0.995
    assert float(scrapes[day]['amqtt_durable_client_problems{kind="acl_drops"}']) == 10
    series = {
        name: " ".join(f"{float(one[name]):f}" if name in one else "stale" for one in scrapes)
        for name in set().union(*scrapes)
    }
    check_alerts(tmp_path, [(series, [])], minutes=day, query=f"count_over_time({FIRING}[1d])")
    control = {name: " ".join(values.split()[day:]) for name, values in series.items()}
    check_alerts(tmp_path, [(control, ["ProgramAbsent"])], minutes=9)


@pytest.mark.thorough
@pytest.mark.unix_socket
async def test_prometheus_can_read_the_copied_token(tmp_path, monkeypatch):
    """The test's own group and folders stand in for those of the server."""
    command_line, job = blocks("monitoring", "sh")[0], blocks("monitoring", "yml")[0]
    etc = tmp_path / "etc"
    etc.mkdir()
    for printed, own in {
        "-g prometheus": f"-g {os.getgid()}",
        "/var/lib/amqtt-durable": str(tmp_path),
        "/etc/prometheus": str(etc),
    }.items():
        assert printed in command_line
        command_line, job = command_line.replace(printed, own), job.replace(printed, own)
    async with monitored(tmp_path, monkeypatch):
        await asyncio.to_thread(sh, command_line)
    copy = etc / "admin.token"
    assert f"credentials_file: {copy}\n" in job
    assert copy.read_text() == (tmp_path / "admin.token").read_text()
    assert copy.stat().st_mode & 0o777 == 0o640


@pytest.mark.thorough
@pytest.mark.unix_socket
async def test_the_commands_for_parked_backlogs_run_as_printed(tmp_path, monkeypatch):
    monkeypatch.setenv("AMQTT_DURABLE_DATA", str(tmp_path))
    hook = WebhookSettings(name="erp", filters=("orders",), url=f"http://127.0.0.1:{free_port()}/")
    bridges = bridges_settings({"hub": options(free_port(), OUT | {"pattern": "orders"})})
    async with running(sinks=(hook,), bridges=bridges) as broker:
        await broker.restart(sinks=(), bridges=())
        await (await broker.connect(clean=True)).deliver(b"orders", b"1")
        assert {row["name"] for row in await outbox_parked(broker.core)} == {"erp", "hub"}
        async with controlled(broker, tmp_path):
            await asyncio.to_thread(sh, blocks("edits", "sh")[0])
        assert [row["name"] for row in await outbox_parked(broker.core)] == ["hub"]
