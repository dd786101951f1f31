"""Evaluates the shipped alert rules, with promtool or with a running Prometheus."""

import json
import shutil
import subprocess
import urllib.request
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest
import yaml

from tests.support.ports import free_port
from tests.support.processes import background

RULES = Path(__file__).parents[1] / "deploy" / "alerts.yml"
FIRING = "ALERTS{alertstate='firing'}"


def require(program):
    if shutil.which(program) is None:
        pytest.skip("there is no Prometheus here")


def promtool(*arguments, given=b""):
    require("promtool")
    done = subprocess.run(["promtool", *arguments], input=given, capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def check_alerts(folder, cases, *, minutes=80, query=FIRING):
    """Each case has a sample per minute of some series, and the alerts that fire at the end."""
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": f"count by (alertname) ({query})",
                    "eval_time": f"{minutes}m",
                    "exp_samples": [
                        {"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts
                    ],
                }
            ],
        }
        for series, alerts in cases
    ]
    file = folder / "tests.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": tests}))
    promtool("test", "rules", str(file))


@cache
def shipped_rules():
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    return {rule["alert"]: rule for rule in group["rules"]}


def check_firing(folder, alert, cases, *, minutes, step=1):
    """Check when one rule fires.

    cases: pairs of some series and a period. Each series is a list with a sample for each minute,
        or with None where the series is absent. The period has the first and the last minute in
        which the alert fires, or is empty if the alert never fires.
    step: the minutes between two evaluations.

    The minutes may be off by one, because the ranges of Prometheus 3 exclude their first moment.
    """

    def text(samples):
        return " ".join("stale" if one is None else f"{one:f}" for one in samples)

    def bound(function, expected):
        """Return a query that has a result only if the first or last minute is wrong."""
        query = f"{function}_over_time(max(timestamp({FIRING}))[{minutes}m:{step}m]) / 60"
        if expected:
            query = f"{query} unless abs({query} - {expected[0]}) <= 1 or -absent({query})"
        return {"expr": query, "eval_time": f"{minutes}m", "exp_samples": []}

    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": name, "values": text(one)} for name, one in series.items()],
            "promql_expr_test": [bound("min", period[:1]), bound("max", period[1:])],
        }
        for series, period in cases
    ]
    rules, file = folder / "rules.yml", folder / "tests.yml"
    rules.write_text(json.dumps({"groups": [{"name": alert, "rules": [shipped_rules()[alert]]}]}))
    settings = {"rule_files": [str(rules)], "evaluation_interval": f"{step}m", "tests": tests}
    file.write_text(json.dumps(settings))
    promtool("test", "rules", str(file))


def get(url):
    with urllib.request.urlopen(url) as answer:  # noqa: S310 - a server of the test
        return answer.read().decode()


def scrape(url):
    """Return the broker's samples, by the name and the labels of their series."""
    lines = get(f"{url}/metrics").splitlines()
    return dict(line.rsplit(" ", 1) for line in lines if line.startswith("amqtt_durable_"))


@contextmanager
def prometheus(folder, targets):
    """Run Prometheus. Yields a function that returns the state of each alert of one target."""
    require("prometheus")
    config, address = folder / "prometheus.yml", f"127.0.0.1:{free_port()}"
    settings = {
        "global": {"scrape_interval": "10s", "evaluation_interval": "10s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "amqtt-durable", "static_configs": [{"targets": targets}]}],
    }
    config.write_text(yaml.safe_dump(settings))

    def alerts(target):
        found = json.loads(get(f"http://{address}/api/v1/alerts"))["data"]["alerts"]
        own = [one for one in found if one["labels"].get("instance", target) == target]
        return {one["labels"]["alertname"]: one["state"] for one in own}

    options = f"--storage.tsdb.path={folder / 'series'}", f"--web.listen-address={address}"
    with background(["prometheus", f"--config.file={config}", "--log.level=warn", *options]):
        yield alerts
