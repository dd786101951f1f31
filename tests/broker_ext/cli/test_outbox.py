"""`outbox ...` against a real broker process with a sink, and against its store alone."""

import json
import signal
from pathlib import Path
from typing import Any

import pytest
import yaml

from broker_ext.cli.outbox import QUEUES
from tests.broker_ext.cli.webhook import publish, receiving
from tests.support.processes import run, serving
from tests.support.waiting import wait_until

SECRET = "hunter2-the-secret"  # noqa: S105 - must never be logged


@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "sealed"])
@pytest.mark.campaign
def test_dead_letters_are_seen_and_reissued_with_a_broker_and_without(  # noqa: PLR0915 - one story
    tmp_path: Path, store: str, encrypted: bool
) -> None:
    data = tmp_path / "data"
    keys: tuple[str, ...] = ()
    if encrypted:
        assert run("keygen", str(tmp_path / "keys")).code == 0
        keys = ("--key-file", str(tmp_path / "keys"))
    at = ("--data", str(data))
    with receiving() as server:
        config = tmp_path / "broker.yaml"
        url = f"http://127.0.0.1:{server.server_address[1]}/hook?token={SECRET}"
        sinks = {"alerts": {"type": "webhook", "filters": ["alerts/#"], "url": url}}
        config.write_text(
            yaml.safe_dump({"plugins": {"broker_ext.DurableSessionPlugin": {"sinks": sinks}}})
        )
        served = (*at, "--config", str(config), "--bind", "127.0.0.1:0", "--store", store, *keys)

        def counts(*more: str) -> dict[str, Any]:
            ended = run("outbox", "backlog", *at, "--json", *more)
            assert ended.code == 0, ended.err
            found: list[dict[str, Any]] = json.loads(ended.out)
            return found[0] if found else {"done": 0, "dead": 0}

        with serving(*served) as broker:
            publish(broker, b"1", b"poison-1", b"poison-2", b"2")
            wait_until(lambda: counts()["dead"] == 2)
            told = counts()
            assert (told["queue"], told["done"]) == ("alerts", 2)
            assert told["destination"] == "http://" + url[7:].partition("/")[0]
            listed = run("outbox", "dead-letters", *at)
            assert "rejected\n  response: HTTP 422: this is bad\n" in listed.out
            first, second = json.loads(run("outbox", "dead-letters", *at, "--json").out)
            server.strict = False
            ended = run("outbox", "reissue", str(first["id"]), *at)
            assert (ended.code, ended.out.startswith(f"message {first['id']} is reissued as ")) == (
                0,
                True,
            )
            wait_until(lambda: counts()["done"] == 3)
            again = run("outbox", "reissue", str(first["id"]), *at)
            assert (again.code, again.err) == (
                1,
                f"amqtt-durable: message {first['id']} cannot be reissued: it is reissued\n",
            )
            assert broker.signal(signal.SIGTERM) == 0
            log = broker.err.read()
        assert "is a dead letter after attempt 1: rejected (HTTP 422)" in log
        assert SECRET not in log
        assert "this is bad" not in log
        assert "poison" not in log
        shown = run("outbox", "show", str(second["id"]), *at, "--json", "--payload", *keys)
        assert json.loads(shown.out)["state"] == "dead"
        if encrypted:
            refused = run("outbox", "backlog", *at)
            assert refused.code == 1
            assert refused.err.count("\n") == 1
        ended = run("outbox", "reissue", "--all", "alerts", *at, *keys, "--json")
        assert [one["message_id"] for one in json.loads(ended.out)["reissued"]] == [second["id"]]
        records = json.loads(run("outbox", "audit", *at, *keys, "--json").out)
        assert [one["message_id"] for one in records] == [first["id"], second["id"]]
        assert all(one["actor"] for one in records)
        with serving(*served) as broker:
            wait_until(lambda: counts()["done"] == 4)
        assert len(server.bodies) == 6
    assert counts(*keys)["waiting"] == 0
    assert (
        "there is nothing to reissue" in run("outbox", "reissue", "--all", "alerts", *at, *keys).out
    )
    refused = run("outbox", "drop", str(first["id"]), *at, *keys)
    assert (refused.code, "it is reissued" in refused.err) == (1, True)
    purged = run("outbox", "purge", *at, *keys, "--done", "0d", "--dead", "0d", "--json")
    assert json.loads(purged.out) == {"messages": 6}


@pytest.mark.thorough
@pytest.mark.parametrize("content", [None, b"", b"whsec_???", b"short"])
def test_an_unusable_secret_file_is_reported_in_one_line(
    tmp_path: Path, content: bytes | None
) -> None:
    secret = tmp_path / "secret"
    if content is not None:
        secret.write_bytes(content)
    sink = {
        "type": "webhook",
        "filters": ["a"],
        "url": "http://127.0.0.1:1/",
        "secret_file": str(secret),
    }
    config = tmp_path / "broker.yaml"
    ours = {"broker_ext.DurableSessionPlugin": {"sinks": {"alerts": sink}}}
    config.write_text(yaml.safe_dump({"plugins": ours}))
    ended = run(
        *("serve", "--config", str(config), "--bind", "127.0.0.1:0"),
        *("--data", str(tmp_path / "data")),
    )
    assert ended.code == 1
    assert "Traceback" not in ended.err
    told = ended.err.splitlines()[-1]
    assert told.startswith("amqtt-durable: the broker cannot start: sinks.alerts: secret_file")
    assert str(secret) in told or "whsec_" in told or "at least 16 bytes" in told


def test_a_missing_data_directory_and_invalid_arguments_are_refused(tmp_path: Path) -> None:
    ended = run("outbox", "backlog", "--data", str(tmp_path / "none"))
    assert ended.code == 1
    assert "no broker is running on" in ended.err
    assert not (tmp_path / "none").exists()
    assert run("outbox", "reissue", "--data", str(tmp_path)).code == 2
    assert run("outbox", "show", "0", "--data", str(tmp_path)).code == 2


@pytest.mark.thorough
def test_an_unknown_queue_is_named_in_the_error(tmp_path: Path) -> None:
    with serving("--data", str(tmp_path), "--bind", "127.0.0.1:0"):
        pass
    for arguments in (["dead-letters", "--queue"], ["purge", "--queue"], ["reissue", "--all"]):
        ended = run("outbox", *arguments, "alrts", "--data", str(tmp_path))
        assert ended.code == 1
        assert ended.err == "amqtt-durable: there is no queue 'alrts'; there is none\n"


@pytest.mark.thorough
def test_a_backup_is_not_opened(tmp_path: Path) -> None:
    data, backup = str(tmp_path / "data"), str(tmp_path / "backup")
    with serving("--data", data, "--bind", "127.0.0.1:0"):
        ended = run("backup", backup, "--data", data)
        assert (ended.code, ", no messages in the history; " in ended.out) == (0, True)
    ended = run("outbox", "backlog", "--data", backup)
    assert ended.code == 1
    assert "it is a backup" in ended.err
    assert run("restore", backup, "--data", str(tmp_path / "again")).code == 0


def test_the_table_counts_the_dead_letters_of_a_bridge() -> None:
    assert QUEUES["dead"]({"kind": "bridge", "dead": 0, "dead_in_sessions": 12}) == "12"
