"""Checks the files of `deploy/` with the programs that read them: systemd, promtool and buildah.

The README of `deploy/` says what is not tested.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Final
from urllib.parse import urljoin

import pytest
import yaml

from broker_ext.admin.metrics import _nodes
from interop.support.prometheus import check_alerts, promtool, shipped_rules
from tests.broker_ext.shards.served import served
from tests.support.processes import Process, background, run, serving
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.thorough

DEPLOY: Final = Path(__file__).parent / "deploy"
UNITS: Final = sorted(unit.name for unit in DEPLOY.glob("*.service"))
NAME: Final = re.compile(r"amqtt_durable_\w+")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd here")
@pytest.mark.parametrize("name", UNITS)
def test_systemd_accepts_the_unit(tmp_path: Path, name: str) -> None:
    unit = tmp_path / name
    unit.write_text(re.sub(r"/opt/amqtt-durable/bin/\S+", "/bin/true", (DEPLOY / name).read_text()))
    done = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def settings_of(unit: str) -> dict[str, str]:
    text = (DEPLOY / unit).read_text().replace("\\\n", " ")
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))


@pytest.mark.main_path
@pytest.mark.parametrize("name", UNITS)
def test_the_unit_hides_home_directories_without_forbidding_a_look(name: str) -> None:
    """With `ProtectHome=yes`, a look into ~/.postgresql fails with EACCES instead of ENOENT.

    psycopg then connects without TLS, and asyncpg does not connect.
    """
    assert settings_of(name)["ProtectHome"] == "tmpfs"


WEB_APPLICATION: Final = """
from fastapi import FastAPI
from broker_ext import DurableBroker

broker = DurableBroker(bind="127.0.0.1:0")
app = FastAPI(lifespan=broker.lifespan)
"""


@pytest.mark.campaign
def test_the_commands_of_the_uvicorn_unit_start_reload_and_stop_an_application(
    tmp_path: Path,
) -> None:
    def localized(setting: str) -> list[str]:
        text = settings_of("amqtt-durable-uvicorn.service")[setting]
        text = text.replace("/opt/amqtt-durable/bin", str(Path(sys.executable).parent))
        text = text.replace("/opt/amqtt-durable", str(tmp_path))
        text = text.replace("/var/lib/amqtt-durable", str(tmp_path / "data"))
        return text.replace("--port 8000", "--port 0").split()

    (tmp_path / "backend.py").write_text(WEB_APPLICATION)
    environment = os.environ | dict(one.split("=") for one in localized("Environment"))
    with background(localized("ExecStart"), env=environment, cwd="/") as uvicorn:
        wait_until(lambda: run("health", "--data", str(tmp_path / "data")).code == 0)
        subprocess.run(localized("ExecReload"), env=environment, cwd="/", check=True)
        assert uvicorn.poll() is None
        uvicorn.terminate()
        assert uvicorn.wait(TIMEOUT_S) in (0, -signal.SIGTERM)  # both are a success for systemd


@pytest.mark.parametrize(
    ("file", "commands"),
    [
        (
            "amqtt-durable.service",
            lambda text: re.findall(r"^ExecStart=\S+ (.*)$", text, re.MULTILINE),
        ),
        (
            "Containerfile",
            lambda text: [" ".join(_array(text, "ENTRYPOINT") + _array(text, "CMD"))],
        ),
    ],
)
def test_serve_accepts_the_arguments_of_the_unit_and_the_container(
    tmp_path: Path, file: str, commands: Callable[[str], list[str]]
) -> None:
    config = tmp_path / "broker.yaml"
    config.write_text("listeners: {default: {bind: '127.0.0.1:0'}}")
    (command,) = commands((DEPLOY / file).read_text())
    arguments = re.sub(r"/\S+\.yaml", str(config), command).replace("--data /data", "").split()
    ended = run(*arguments, "--data", str(tmp_path / "data"), "--check-config")
    assert (ended.code, ended.err) == (0, "")


def metrics(data: Path) -> bytes:
    """Start a broker, and return its /metrics page."""
    at = ("--data", str(data), "--bind", "127.0.0.1:0", "--admin", "127.0.0.1:0")
    with serving(*at) as broker:
        (dashboard,) = re.findall(r"http://(\S+)", broker.line)
        with urllib.request.urlopen(f"http://{dashboard}/metrics") as answer:
            text: bytes = answer.read()
            return text


def queries() -> list[str]:
    """Return the PromQL queries of the Grafana dashboard."""
    dashboard = json.loads((DEPLOY / "dashboard.json").read_text())
    return [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]


@pytest.mark.campaign
def test_every_metric_of_the_dashboard_and_the_alerts_is_measured(tmp_path: Path) -> None:
    with (
        served(tmp_path, 2, "--admin", "127.0.0.1:0") as shards,
        urllib.request.urlopen(urljoin(shards.page, "/metrics")) as answer,  # noqa: S310
    ):
        measured = set(NAME.findall(answer.read().decode()))
    measured |= {family.name for family in _nodes(SimpleNamespace(name="a", nodes=list), [])}
    asked = [*queries(), *(rule["expr"] for rule in shipped_rules().values())]
    assert {name for query in asked for name in NAME.findall(query)} <= measured


def test_promtool_accepts_the_metrics(tmp_path: Path) -> None:
    promtool("check", "metrics", given=metrics(tmp_path))


def test_promtool_accepts_each_query_of_the_dashboard(tmp_path: Path) -> None:
    rules = [
        {"record": f"panel:{n}", "expr": query.replace("$__rate_interval", "5m")}
        for n, query in enumerate(queries())
    ]
    file = tmp_path / "rules.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", str(file))


def test_each_alert_fires_on_unhealthy_series_and_not_on_healthy_series(tmp_path: Path) -> None:
    """Each series has healthy samples, unhealthy samples, and the alert due after 80 minutes."""
    figures = {
        'up{job="amqtt-durable"}': ("1x80", "1x75 0x5", "BrokerDown"),
        "amqtt_durable_store_writes": ("1x80", "1x75 0x5", "StoreDoesNotWrite"),
        "amqtt_durable_witness_failing": ("0x77 1x3", "0x70 1x10", "WitnessFailing"),
        'amqtt_durable_store_commit_running_seconds{instance="hangs"}': (
            "0x75 30 0x3",
            "0x75 30+60x4",
            "CommitHangs",
        ),
        'amqtt_durable_resets_total{reason="max_bytes"}': (
            "5x80",
            "0x75 1x5",
            "SessionsLostMessages",
        ),
        'amqtt_durable_sink_dead_total{sink="erp"}': ("5x80", "0x75 1x5", "DeadLetters"),
        'amqtt_durable_sink_up{sink="erp"}': ("1x77 0x3", "1x70 0x10", "SinkDown"),
        'amqtt_durable_bridge_up{bridge="hub"}': ("1x77 0x3", "1x70 0x10", "BridgeDown"),
        'amqtt_durable_bridge_sessions_lost_total{bridge="hub"}': (
            "5x80",
            "0x75 1x5",
            "BridgeLostMessages",
        ),
        "amqtt_durable_session_limit_ratio": ("0.5x80", "0.5x75 0.99x5", "BacklogNearLimit"),
        'amqtt_durable_dropped_total{reason="retention"}': ("5x80", "0x75 1x5", "MessagesDropped"),
        "amqtt_durable_parked_left_seconds": ("500000x80", "1000x80", "ParkedMessagesExpireSoon"),
        "amqtt_durable_tls_renewal_due": ("0x80", "0x75 1x5", "CertificateNeedsRenewal"),
        "amqtt_durable_tls_expiry_timestamp_seconds": ("9000x80", "4000x80", "CertificateExpired"),
        "amqtt_durable_history_bytes": ("0+1x80", "0+1000x80", "HistoryFullSoon"),
        "amqtt_durable_history_max_bytes": ("100000x80", "100000x80", ""),
        'amqtt_durable_client_problems{kind="no_acks"}': ("0x75 1x5", "1x80", "ClientsDoNotWork"),
        'amqtt_durable_client_problems{kind="login_queue"}': (
            "0x50 1x30",
            "1x80",
            "LoginsAreQueued",
        ),
        'amqtt_durable_node_owns{instance="a"}': ("1x80", "1x75 0x5", "ClusterHasNoOwner"),
        'amqtt_durable_node_owns{instance="b"}': ("0x80", "0x80", ""),
        'amqtt_durable_node_behind{node="a"}': ("9x80", "0+100x80", "NodeFallsBehind"),
        'amqtt_durable_node_behind{node="b"}': ("0x80", "0x70 stale", "ClusterHasNoStandby"),
        'amqtt_durable_log_server_current{server="a"}': ("1x80", "1x70 0x10", "LogServerBehind"),
        'amqtt_durable_shard_up{shard="0"}': ("1x80", "1x80", ""),
        'amqtt_durable_shard_lag_seconds{shard="0"}': ("1x80", "1x70 9x10", "ShardLags"),
        'amqtt_durable_shard_up{shard="1"}': ("0x80", "0x80", ""),
        'amqtt_durable_shard_state{shard="1",state="given-up"}': ("1x80", "0x80", "ShardDown"),
        'amqtt_durable_process_restarts_total{process="shard 1"}': (
            "5x80",
            "0x75 1x5",
            "ProcessWasReplaced",
        ),
        "amqtt_durable_shared_log_writes": ("1x80", "1x75 0x5", "SharedLogDoesNotWrite"),
        "amqtt_durable_shared_log_bytes": ("10x80", "0+1x80", "SharedLogHalfFull"),
        "amqtt_durable_shared_log_max_bytes": ("100x80", "100x80", ""),
    }
    healthy, unhealthy = ({name: one[i] for name, one in figures.items()} for i in (0, 1))
    alerts = [name for *_, name in figures.values() if name]
    check_alerts(tmp_path, [(healthy, []), (unhealthy, alerts)])


def test_the_problems_of_a_whole_fleet_raise_alerts(tmp_path: Path) -> None:
    cases = [
        ("tls_fails", "0x75 1 1 0 1 1", ["FleetIsShutOut"]),
        ("tls_fails", "0x79 1", []),
        ("fleet_denied", "0x75 1x5", ["FleetIsShutOut"]),
        ("acl_drops", "1x80", []),
        ("crashes", "0x77 1 stale", ["ProcessKeepsCrashing"]),
    ]
    series = 'amqtt_durable_client_problems{kind="%s"}'
    check_alerts(tmp_path, [({series % kind: values}, due) for kind, values, due in cases])


def test_the_general_alert_leaves_client_problems_to_their_own_rules(tmp_path: Path) -> None:
    cases = [
        ('check="logins"', "1x80", ["HealthCheckWarns"]),
        ('check="logins"', "0x77 1x3", []),
        ('check="logins",problems="login_queue"', "1x80", []),
        ('check="handlers",problems="handler_fails"', "1x80", []),
        ('check="a later check"', "2x80", ["HealthCheckWarns"]),
    ]
    series = "amqtt_durable_health_check{%s}"
    check_alerts(tmp_path, [({series % labels: values}, due) for labels, values, due in cases])


@pytest.mark.nightly
def test_a_handler_raises_alerts_only_for_lasting_or_widespread_trouble(tmp_path: Path) -> None:
    busy, quiet = {"handler_handled_total": "0+600x80"}, {"handler_handled_total": "0x80"}
    rejects = 'client_problems{kind="handler_rejects"}'
    old_burst, repaired = {rejects: "0x9 1x70"}, {rejects: "0x60 1x17 0x1"}
    cases = [
        # one faulty sensor of a hundred
        (busy | {"handler_dead_total": "0+6x80", "handler_retrying_messages": "0+6x80"}, []),
        (quiet | {"handler_dead_total": "0x40 3x40", "handler_retrying_messages": "0x40 3x40"}, []),
        ({'client_problems{kind="handler_fails"}': "1x80"}, []),
        ({'handler_state{state="retrying"}': "1x80"}, []),
        ({'handler_state{state="waiting"}': "0x77 1x3"}, []),
        ({"handler_lag_seconds": "0x72 3600-400x8"}, []),
        ({"handler_lag_seconds": "0+5x80"}, ["HandlerLags"]),
        (quiet | {"handler_dead_total": "0x70 500x10"}, ["HandlerDeadLetters"]),
        (busy | {"handler_dead_total": "0+200x80"}, ["HandlerDeadLetters"]),
        # twenty bad payloads in a row: just now, an hour ago, and beside a large fleet's trickle
        (
            quiet | {rejects: "0x70 1x10", "handler_dead_total": "0x70 20x10"},
            ["HandlerDeadLetters"],
        ),
        (busy | old_burst | {"handler_dead_total": "0x9 20x70"}, []),
        (old_burst | {"handler_handled_total": "0+9000x80", "handler_dead_total": "0+90x80"}, []),
        # a bad release that was rolled back, before and after the reissue
        (busy | old_burst | {"handler_dead_total": "0x9 900 1800 0x68"}, ["HandlerDeadLetters"]),
        (busy | {"handler_dead_total": "0x9 600 1200 0x68"}, []),
        (quiet | repaired | {"handler_dead_total": "0x60 0+50x9 0x9"}, []),
        # the only worker is recycled every four minutes
        ({"handler_lag_seconds": " ".join(["90 90 90 0"] * 21)}, ["HandlerLags"]),
        ({'handler_state{state="waiting"}': " ".join(["1 1 1 0"] * 21)}, ["HandlerStalled"]),
        ({'client_problems{kind="topics_rejected"}': "1x80"}, []),
        ({'client_problems{kind="handler_loops"}': "0x78 1x2"}, []),
        ({'client_problems{kind="handler_loops"}': "0x70 1x10"}, ["HandlerLoops"]),
        ({'client_problems{kind="handler_blocks"}': "0x64 1x15"}, []),
        ({'client_problems{kind="handler_blocks"}': "0x50 1x30"}, ["HandlerBlocks"]),
        (busy | {"handler_retrying_messages": "0+200x80"}, ["HandlerRetriesGrow"]),
        (
            {
                'handler_state{state="paused"}': "0x72 1x4 0x4",
                'handler_state{state="full"}': "0x77 1x3",
            },
            ["HandlerStalled"],
        ),
        ({'client_problems{kind="not_opened"}': "0x70 1x10"}, ["HandlerMissesMessages"]),
        ({'client_problems{kind="program_absent"}': "0x78 1x1"}, []),
        ({'client_problems{kind="program_absent"}': "0x75 1x5"}, ["ProgramAbsent"]),
        ({'client_problems{kind="old_version"}': "0x75 1x5"}, []),
        ({'client_problems{kind="old_version"}': "0x60 1x20"}, ["ProgramOutdated"]),
    ]
    named = [({f"amqtt_durable_{name}": one[name] for name in one}, due) for one, due in cases]
    check_alerts(tmp_path, named)


class Contained:
    """`amqtt-durable` in a container of the image."""

    def __init__(self, container: str, *options: str) -> None:
        self._run = ("buildah", "run", "--isolation", "chroot", *options, container, "--")

    def __call__(self, *arguments: str, out: int, err: int) -> Process:
        command = [*self._run, "amqtt-durable", *arguments]
        started = subprocess.Popen(command, stdout=out, stderr=err, start_new_session=True)

        def kill() -> None:
            with suppress(ProcessLookupError):
                os.killpg(started.pid, signal.SIGKILL)

        started.kill = kill  # type: ignore[method-assign]
        return started


@pytest.fixture
def image() -> Iterator[str]:
    """The image of the container file, built anew."""
    file = DEPLOY / "Containerfile"
    (base,) = re.findall(r"^FROM (\S+)", file.read_text(), re.MULTILINE)
    if shutil.which("buildah") is None:
        pytest.skip("there is no buildah here")
    if subprocess.run(
        ["buildah", "pull", "-q", "--policy", "missing", base], check=False
    ).returncode:
        pytest.skip(f"{base} cannot be had here")
    build = (
        "buildah",
        "build",
        "--isolation",
        "chroot",
        "--format",
        "docker",
        "--pull=false",
        "-q",
    )
    done = subprocess.run(
        [*build, "-f", file, DEPLOY.parents[1]], stdout=subprocess.PIPE, check=True
    )
    built = done.stdout.decode().strip()
    yield built
    subprocess.run(["buildah", "rmi", "-f", built], check=True)


def test_the_container_serves(image: str, tmp_path: Path) -> None:
    config = tmp_path / "broker.yaml"
    config.write_text("listeners: {default: {bind: '127.0.0.1:0'}}")
    config.chmod(0o644)
    made = subprocess.run(["buildah", "from", image], stdout=subprocess.PIPE, check=True)
    container = made.stdout.decode().strip()
    try:
        text = (DEPLOY / "Containerfile").read_text()
        start = Contained(container, "-v", f"{config}:/etc/broker.yaml:ro")
        _, *arguments = _array(text, "ENTRYPOINT") + _array(text, "CMD")
        with serving(*arguments, start=start) as broker:
            broker.connect().close()
            healthy = run(*_array(text, "HEALTHCHECK .* CMD"), start=Contained(container))
            assert (healthy.code, healthy.err) == (0, "")
    finally:
        subprocess.run(["buildah", "rm", container], check=True)


def _array(text: str, instruction: str) -> list[str]:
    """The words of an instruction, without the program."""
    found = re.search(rf"^{instruction} (\[.*\])$", text, re.MULTILINE)
    assert found is not None
    words: list[str] = json.loads(found[1])
    return words[words[0] == "amqtt-durable" :]


def test_the_unit_of_a_program_restarts_after_any_exit_and_never_gives_up() -> None:
    settings = settings_of("amqtt-durable-program.service")
    assert (settings["Restart"], settings["StartLimitIntervalSec"]) == ("always", "0")
