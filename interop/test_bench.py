"""Smoke tests of ``interop.bench``: each benchmark runs with ``--tiny`` and reports its results."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from broker_ext.shards.log.writer import SPACING_S
from interop.bench import acl_edits, parked
from interop.bench.databases.programs import APPLICATIONS
from interop.bench.shards.costs import RECORDS_PER_S
from interop.bench.stacks import Stack
from interop.bench.turns import compare_in_turns
from interop.support.links import can_make_hosts

pytestmark = [pytest.mark.campaign, pytest.mark.nightly]

ROOT = Path(__file__).parents[1]


def bench(tmp_path: Path, *arguments: str) -> tuple[str, Any]:
    """Run a benchmark, and return its printed tables and its JSON results."""
    written = tmp_path / "figures.json"
    done = subprocess.run(
        [sys.executable, "-m", "interop.bench", *arguments, "--tiny", "--json", str(written)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert not done.returncode, done.stderr
    assert "failed" not in done.stderr
    figures: Any = json.loads(written.read_text())["figures"]
    return done.stdout, figures


def total(figures: list[dict[str, float]], name: str) -> float:
    return sum(f[name] for f in figures if name in f)


def test_the_brokers_benchmark_reports_every_scenario_without_loss(tmp_path: Path) -> None:
    text, figures = bench(tmp_path, "brokers", "--only", "durable", "--stores", "sqlite")
    scenarios = figures["durable sqlite"]
    assert list(scenarios) == [
        *("ingest 0", "ingest 1", "ingest 5"),
        *("wide", "live 1", "live 2", "latency", "drain", "storm", "memory", "start"),
    ]
    for name, (found,) in scenarios.items():
        assert found.get("lost", 0) == found.get("again", 0) == 0, name
        wanted = {"latency": "latency p99", "memory": "session bytes"}.get(name, name)
        assert found[wanted] > 0 or name == "memory", name
    for row in (
        *("ingest QoS 1, 0 sleeping", "ingest QoS 1, 1 sleeping", "live QoS 1", "live QoS 2"),
        *(
            "window 1,000",
            "latency p50",
            "latency p99",
            "drain of",
            "storm,",
            "memory of a sleeping session",
        ),
        *("memory of a message", "start, nothing stored", "start, 200 sessions, 2,000 messages"),
        *("goals, of this run", "≤ 0.30"),
    ):
        assert row in text


def test_the_everyday_benchmark_measures_serve_and_the_embedded_plugin(tmp_path):
    arguments = ("--stores", "sqlite", "--scenarios", "1000", "--gateway")
    text, figures = bench(tmp_path, "everyday", *arguments)
    assert list(figures) == ["durable sqlite", "durable sqlite embedded"]
    assert all(total(runs["1000 QoS 1"], "p50 ms") > 0 for runs in figures.values())
    assert "1000 QoS 1: GB a day" in text


def test_the_waiting_benchmark_measures_request_and_reply(tmp_path):
    _, figures = bench(tmp_path, "waiting", "--only", "sqlite embedded", "--scenarios", "beside")
    (found,) = figures["durable sqlite embedded"]["beside 200 QoS 1"]
    assert found["request and reply, ms"] > 0


def test_the_fleet_benchmark_reports_each_selected_scenario(tmp_path):
    text, figures = bench(tmp_path, "fleet", "--only", "sqlite", "--scenarios", "tcp,wake")
    (steady,) = figures.pop("steady tcp")["durable sqlite"]
    assert 0 < steady["p50_ms"] <= steady["p99_ms"]
    assert len(figures) == 10
    assert all(found["durable sqlite"][0]["per_s"] > 0 for found in figures.values())
    assert "wake tls" in text
    assert "wake resumed" in text
    (outage,) = figures["outage tcp"]["durable sqlite"]
    assert 0 < outage["connected_s"] <= outage["drained_s"]


def test_the_fleet_benchmark_runs_with_an_acl(tmp_path):
    _, figures = bench(tmp_path, "fleet", "--only", "sqlite", "--scenarios", "fanin tcp", "--acl")
    assert figures["fanin tcp"]["durable sqlite acl"][0]["per_s"] > 0


def test_the_memory_benchmark_measures_two_fleet_sizes(tmp_path):
    text, figures = bench(tmp_path, "memory", "--only", "sqlite", "--scenarios", "p2p")
    assert min(figures["p2p tcp"]["durable sqlite"].values()) > 0
    assert "60 and 300 devices" in text


@pytest.mark.parametrize(
    ("shape", "arguments"),
    [("pictures", ["bulk", "--scenarios", "pictures"]), ("together", ["together"])],
)
def test_the_bulk_benchmarks_report_peak_memory(tmp_path, shape, arguments):
    text, figures = bench(tmp_path, *arguments, "--only", "sqlite")
    (found,) = figures[shape]["durable sqlite"]
    assert found["peak_mb"] > found["unmapped_mb"] > 0
    assert "peak memory" in text


def test_the_soak_benchmark_reports_memory_and_disk_use(tmp_path):
    _, figures = bench(tmp_path, "soak", "--stores", "lmdb")
    last = figures["lmdb"][-1]
    assert min(last["returns"], last["memory MB"], last["disk MB"]) > 0


def test_the_shards_benchmark_reports_throughput_and_helper_cpu(tmp_path):
    text, figures = bench(tmp_path, "shards", "--scenarios", "fanin")
    assert all(found["per_s"] > 0 for found in figures["fanin direct"].values())
    assert figures["fanin direct"]["2"]["helpers_us"] > 0
    assert "2 shards" in text


def test_the_shard_cost_model_uses_the_record_rate_of_the_log_writer():
    assert pytest.approx(1) == RECORDS_PER_S * SPACING_S


def test_the_webhook_benchmark_reports_a_rate_for_each_worker_count(tmp_path: Path) -> None:
    text, figures = bench(tmp_path, "webhook", "--stores", "lmdb")
    assert list(figures) == [f"lmdb, {workers} workers" for workers in (1, 4, 16)]
    assert all(rate > 0 for (rate,) in figures.values())
    assert "webhook deliveries/s" in text


def rows_of(text):
    tables = text.strip().split("\n\n")
    lines = [line for table in tables for line in table.splitlines()[2:]]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def test_a_ratio_is_taken_within_each_round_after_the_warm_up():
    def turn(*rates):
        return iter([{"rate": rate} for rate in rates]).__next__

    stacks = [Stack("peer", None), Stack("own", None), Stack("variant", None, variant_of="own")]
    turns = [turn(1, 100, 10, 40), turn(900, 100, 20, 120), turn(900, 50, 10, 60)]
    assert rows_of(compare_in_turns("title", stacks, turns, rounds=3))[1:] == [
        ["own", "100", "2.00 (1.50 to 2.50)", "-"],
        ["variant", "50", "1.00 (0.75 to 1.25)", "0.50 (0.50 to 0.50)"],
    ]


@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        ([], {"async def", "def", "def, batch=500", "def, broker.publish, wait=False"}),
        (["--handlers", "def", "--attached"], {"def", "def, attached"}),
    ],
)
def test_the_handlers_benchmark_measures_a_whole_application(arguments, names):
    sizes = ["--devices", "5", "--seconds", "0.1", "--repeat", "1"]
    command = [sys.executable, "-m", "interop.bench.handlers", "--only", "applications", *sizes]
    rows = rows_of(subprocess.check_output([*command, *arguments], cwd=ROOT, text=True))
    assert names <= {name for name, *_ in rows}
    assert all(float(cell.replace(",", "")) > 0 for row in rows for cell in row[1:3])


@pytest.mark.parametrize(
    "arguments",
    [
        "--databases sqlite --sync-ms 0 --applications batch --jobs backlog latency",
        "--databases sqlite --sync-ms 5 --applications handler subscribe paho",
        "--databases sqlite --sync-ms 0 --applications batch typed expert",
        "--databases postgresql --sync-ms 0 --applications raising expert --one-statement",
    ],
)
def test_the_databases_benchmark_counts_the_rows_of_each_application(arguments):
    sizes = "--devices 5 --seconds 1 --backlog 200 --repeat 1 --bad 0.05"
    command = [sys.executable, "-m", "interop.bench.databases", *f"{arguments} {sizes}".split()]
    rows = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert {name for name, *_ in rows} == APPLICATIONS.keys() & arguments.split()
    assert all(float(first.replace(",", "")) > 0 for _, first, *_ in rows)


def test_the_payloads_benchmark_measures_both_kinds_of_handler():
    sizes = "--bytes 50 --seconds 0.1 --repeat 1"
    command = [sys.executable, "-m", "interop.bench.payloads", *sizes.split()]
    rows = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert [name for name, *_ in rows] == ["json.loads", "typed"] * 2
    assert all(float(first.replace(",", "")) > 0 for _, first, *_ in rows)


def test_the_remote_benchmark_measures_each_load_on_each_link():
    sizes = "--round-trips 0 30 --scale 0.01 --repeat 1"
    command = [sys.executable, "-m", "interop.bench.remote", *sizes.split()]
    rows = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert [name for name, *_ in rows] == ["local", "TLS, loopback", "TLS, 30 ms"] * 5
    assert all(float(rate.replace(",", "")) > 0 for _, rate, *_ in rows)
    assert float(rows[2][1]) < 1000 / 30, "the relay has not delayed a single call"


def test_the_readers_benchmark_counts_every_delivery():
    sizes = "--readers 3 --workers 2 --seconds 0.2"
    command = [sys.executable, "-m", "interop.bench.readers", *sizes.split()]
    rows = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert [deliveries for _, deliveries, *_ in rows] == ["60", "60"]


def test_the_replay_benchmark_reports_both_rates():
    command = [sys.executable, "-m", "interop.bench.replay", "--messages", "2000"]
    ((messages, *figures),) = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert messages == "2,000"
    assert all(float(rate.replace(",", "")) > 0 for rate in figures[:2])


def test_the_production_benchmark_measures_connected_and_waking_devices():
    command = [sys.executable, "-m", "interop.bench.production", "--tiny"]
    rows = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert [name for name, *_ in rows] == ["stay connected", "wake for each reading"]
    assert all(float(cpu) > 0 for _, cpu, _ in rows)


def test_the_slow_links_benchmark_counts_the_commands_that_arrive():
    if not can_make_hosts():
        pytest.skip("needs root, network namespaces, /dev/net/tun and `ip`")
    sizes = ["--seconds", "40", "--devices", "1"]
    command = [sys.executable, "-m", "interop.bench.slow_links", *sizes]
    (name, qos_1, _), *_ = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert name == "durable sqlite"
    assert int(qos_1.split()[0]) > 0


def test_the_benchmark_of_the_cost_of_stuck_subscribers_measures_both_cases():
    sizes = ["--only", "groups with receipts", "--scale", "0.05"]
    command = [sys.executable, "-m", "interop.bench.stuck_cost", *sizes]
    ((name, small_s, *_),) = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert name == "groups with receipts"
    assert [float(one) > 0 for one in small_s.split("/")] == [True, True]


def test_the_benchmark_of_stuck_subscribers_sees_their_queues():
    sizes = ["--subscribers", "2", "--scale", "0.05"]
    command = [sys.executable, "-m", "interop.bench.stuck", *sizes]
    *_, (name, added_mib, _) = rows_of(subprocess.check_output(command, cwd=ROOT, text=True))
    assert name == "100 kB to each"
    assert float(added_mib) > 20  # of 48 MiB, apart from what the sockets have taken


def test_the_benchmark_of_acl_edits_gets_each_backlog_back():
    assert len(acl_edits.measure(devices=20)) == 4  # raises unless each message arrives


def test_the_benchmark_of_parked_messages_gets_them_back(monkeypatch, capsys):
    monkeypatch.setattr(parked, "DELAY_S_MAX", float("inf"))
    monkeypatch.setattr(sys, "argv", ["parked", "--messages", "2000", "--pause", "0"])
    parked.main()  # raises SystemExit unless each message arrives once and in order
    assert [name for name, *_ in rows_of(capsys.readouterr().out)] == list(parked.SLIPS)
