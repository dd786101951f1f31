"""Which sessions `forget` selects, as a command and as a route."""

import json

import pytest

from broker_ext.history.resume import is_blank
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.sinks.steps import publish

INLINE = "$inline/warehouse"
CLIENTS = {"ann-online", "ann-offline", "anonymous-online", "anonymous-offline"}


@pytest.fixture
async def fleet(broker):
    """A broker with the sessions of CLIENTS and INLINE. The offline sessions are 5 s old."""
    for prefix, user in ((b"ann", b"ann"), (b"anonymous", b"")):
        await broker.subscriber(prefix + b"-online", b"t", user=user)
        await (await broker.subscriber(prefix + b"-offline", b"t", user=user)).disconnect()
    async with broker.core.inline.subscribe("warehouse", ["t"]):
        pass
    await broker.settled()
    broker.clock.advance(ms=5000)
    return broker


async def deleted(broker):
    await broker.settled()
    snapshots = {name: await broker.store.snapshot(name.encode()) for name in (*CLIENTS, INLINE)}
    return {name for name, one in snapshots.items() if one is None or is_blank(one)}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--user", "ann"], {"ann-online", "ann-offline"}),
        (["--user", "ann", "--older-than", "0s"], {"ann-offline"}),
        (["--older-than", "0s"], {"ann-offline", "anonymous-offline"}),
        (["--anonymous"], {"anonymous-online", "anonymous-offline"}),
        (["--all"], CLIENTS),
        ([INLINE], {INLINE}),
    ],
)
async def test_the_command_deletes_the_chosen_sessions(fleet, tmp_path, words, expected):
    async with controlled(fleet, tmp_path):
        assert (await command(tmp_path, "forget", *words)).exit_code == 0
    assert await deleted(fleet) == expected


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        # what the command of 0.6.0 sends
        ({"client_id": "ann-online"}, {"ann-online"}),
        ({"user": "ann", "older_than_ms": 0}, {"ann-online", "ann-offline"}),
        ({"user": "", "older_than_ms": 0}, {"anonymous-online", "anonymous-offline"}),
        ({"user": None, "older_than_ms": 0}, {"ann-offline", "anonymous-offline"}),
        ({"user": None, "older_than_ms": 1000}, {"ann-offline", "anonymous-offline"}),
        # conditions beside a client id
        ({"client_id": "ann-online", "user": None, "older_than_ms": 0}, {"ann-online"}),
        ({"client_id": "ann-offline", "user": "ann", "older_than_ms": 1000}, {"ann-offline"}),
        ({"client_id": "ann-offline", "older_than_ms": 3_600_000}, set()),
        ({"client_id": "ann-online", "older_than_ms": 1}, set()),
        ({"client_id": "ann-offline", "user": "bob"}, set()),
        ({"client_id": "nobody", "user": "ann"}, set()),
    ],
)
async def test_the_route_deletes_the_chosen_sessions(fleet, tmp_path, given, expected):
    async with admin_listener_of(fleet, tmp_path) as operator:
        status, answer = await operator.call("forget", token=operator.token, **given)
    assert (status, answer["result"]["forgotten"]) == (200, len(expected))
    assert await deleted(fleet) == expected


async def test_an_unclear_choice_deletes_nothing(fleet, tmp_path):
    async with admin_listener_of(fleet, tmp_path) as operator, controlled(fleet, tmp_path):
        for given in ({}, {"client_id": None}, {"all_sessions": True, "user": "ann"}):
            assert (await operator.call("forget", token=operator.token, **given))[0] == 400
        for words in (["--user", ""], ["--user", "ann", "--anonymous"], ["--all", "--anonymous"]):
            assert (await command(tmp_path, "forget", *words)).exit_code == 2
    assert await deleted(fleet) == set()


@pytest.mark.thorough
@pytest.mark.parametrize("words", [["forget"], ["assign", "--to", "bob"]])
@pytest.mark.parametrize("choice", ["--all", "ann-offline", "clean", "gone", "nobody"])
async def test_a_dry_run_changes_nothing_and_predicts_the_change(
    fleet, tmp_path, monkeypatch, words, choice
):
    monkeypatch.setattr("broker_ext.admin.session_changes.CHANGED_MAX", 2)
    await fleet.offline_session(b"gone", b"t")
    await fleet.core.forget(b"gone")
    await fleet.connect(b"clean", clean=True)
    async with controlled(fleet, tmp_path):
        dry = await command(tmp_path, *words, choice, "--dry-run")
        assert await deleted(fleet) == set()
        assert await fleet.store.owner(b"ann-offline") == b"ann"
        assert {b"clean", b"ann-online"} <= fleet.core.registry.owners.keys()
        real = await command(tmp_path, *words, choice)
    assert "would be" in dry.stdout
    assert (dry.exit_code, dry.stdout.replace("would be ", "")) == (real.exit_code, real.stdout)


async def test_the_sessions_are_printed_with_their_backlogs(fleet, tmp_path):
    await publish(fleet, b"1", b"2", topic=b"t")
    async with controlled(fleet, tmp_path):
        dry = await command(tmp_path, "forget", "ann-offline", "--dry-run", "--json")
        real = await command(tmp_path, "forget", "--user", "ann")
    row = {"client_id": "ann-offline", "user": "ann", "connected": False, "waits": 2}
    assert json.loads(dry.stdout) == {"forgotten": 1, "dry_run": True, "sessions": [row]}
    assert [line.split() for line in real.stdout.splitlines()[-3:]] == [
        ["ann-offline", "ann", "offline", "2"],
        ["ann-online", "ann", "online", "2"],
        ["2", "sessions", "deleted"],
    ]


async def test_a_client_that_returns_during_the_count_is_spared(fleet, tmp_path, monkeypatch):
    count = fleet.store.backlogs

    async def count_slowly(*arguments):
        monkeypatch.undo()
        await fleet.connect(b"ann-offline", user=b"ann")
        return await count(*arguments)

    monkeypatch.setattr(fleet.store, "backlogs", count_slowly)
    async with controlled(fleet, tmp_path):
        await command(tmp_path, "forget", "--older-than", "1s")
    assert await deleted(fleet) == {"anonymous-offline"}


async def test_the_backlog_of_a_group_is_named_with_its_last_member(broker, tmp_path, monkeypatch):
    monkeypatch.setattr("broker_ext.admin.session_changes.CHANGED_MAX", 1)
    for name in (b"w1", b"w2"):
        await broker.offline_session(name, b"$share/g/jobs/#")
    await publish(broker, *[b"1"] * 9, topic=b"jobs/a")
    async with controlled(broker, tmp_path):
        assert "$share" not in (await command(tmp_path, "forget", "w1", "--dry-run")).stdout
        dry = await command(tmp_path, "forget", "--all", "--dry-run", "--json")
        real = await command(tmp_path, "forget", "--all")
    assert json.loads(dry.stdout)["lost_group_backlogs"] == {"$share/g/jobs/#": 9}
    assert "$share/g/jobs/# loses its last persistent member, and its backlog of 9" in real.stdout
