"""The address and the account decide whether a bridge is renamed."""

from functools import partial
from itertools import count

import pytest

from broker_ext.admin.parked import outbox_parked
from broker_ext.config.bridges import BRIDGE_PREFIX, bridges_settings
from tests.broker_ext.bridges.steps import backlog, bridge, losses, options, patterns, publish
from tests.broker_ext.interrupted_start import crash_at_commit
from tests.gateway.uplink import Uplink
from tests.support.mqtt import running
from tests.support.ports import free_port

pytestmark = pytest.mark.thorough


def one(port, name, *filters, **more):
    return bridges_settings({name: options(port, *patterns(*filters), **more)})


def several(port, text):
    """Each bridge is written as its name, its user name, and the first levels of its patterns."""
    return bridges_settings(
        {
            name: options(port, *patterns(*(f"{level}/#" for level in levels)), username=user)
            for name, user, *levels in text.split()
        }
    )


async def queued(edge, *names):
    return [await backlog(edge, BRIDGE_PREFIX + name.encode()) for name in names]


async def parked(edge):
    await edge.core.committer.drain()
    return {row["name"]: row["messages"] for row in await outbox_parked(edge.core)}


@pytest.fixture
async def uplink(broker):
    """The way to the hub, which is cut until the test restores it."""
    link = Uplink(free_port(), broker.port, 0)
    yield link
    link.cut()


@pytest.mark.parametrize("more", [{}, {"username": "a", "client_id": "new"}], ids=str)
async def test_a_rename_with_an_added_pattern_sends_each_message_once(broker, uplink, disk, more):
    first = one(uplink.port, "hub", "meter/#", username=more.get("username", ""))
    async with running(disk, bridges=first) as edge:
        await publish(edge, b"meter/1", b"1", b"2")
        await edge.restart(bridges=one(uplink.port, "cloud", "meter/#", "alarm/#", **more))
        await publish(edge, b"meter/1", b"3")
        assert (await queued(edge, "cloud"), await parked(edge)) == ([3], {})
        await edge.restart(bridges=first)
        there = await broker.subscriber(b"b", b"#")
        await uplink.restore()
        await publish(edge, b"meter/1", b"end")
        assert await there.payloads(4) == [b"1", b"2", b"3", b"end"]
        assert (await parked(edge), await losses(edge)) == ({}, [])


@pytest.mark.parametrize("change", ["password", "reloaded password", "query"])
async def test_a_token_is_part_of_the_account(uplink, tmp_path, change):
    def named(name, query):
        address = f"ws://127.0.0.1:{uplink.port}/mqtt?token={query}"
        login = {"username": "token", "password_file": str(token), "addresses": [address]}
        return one(uplink.port, name, "t/#", **login)

    (token := tmp_path / "token").write_text("a")
    async with running(bridges=named("hub", "a")) as edge:
        await publish(edge, b"t/1", b"x")
        if change != "query":
            token.write_text("b")
        if is_reloaded := change == "reloaded password":
            bridge(edge).dialler.read_files()
            edge.core.bridges.retry_now()
        await edge.restart(bridges=named("cloud", "b" if change == "query" else "a"))
        assert await queued(edge, "hub", "cloud") == ([0, 1] if is_reloaded else [1, 0])


@pytest.mark.parametrize(
    ("topics", "follows"),
    [
        (patterns("t/#", remote_prefix="B/"), False),
        (patterns("t/+"), False),
        (patterns("#", local_prefix="t/", remote_prefix="A/"), False),
        (patterns("#", local_prefix="t/", remote_prefix="A/t/"), True),
        (patterns("t/+", remote_prefix="A/") + patterns("u/#", remote_prefix="B/"), True),
        (patterns("t/#", remote_prefix="A/") + patterns("#", remote_prefix="B/"), True),
        (patterns("#", remote_prefix="B/") + patterns("t/#", remote_prefix="A/"), False),
    ],
)
async def test_other_remote_topics_are_another_destination(uplink, topics, follows):
    first = bridges_settings({"a": options(uplink.port, *patterns("t/#", remote_prefix="A/"))})
    async with running(bridges=first) as edge:
        await publish(edge, b"t/1", b"x")
        await edge.restart(bridges=bridges_settings({"b": options(uplink.port, *topics)}))
        assert await queued(edge, "a", "b") == ([0, 1] if follows else [1, 0])
        await edge.restart(bridges=first)
        assert await queued(edge, "a", "b") == [1, 0]


async def test_the_log_names_the_spare_name_from_which_a_backlog_returns(uplink, caplog):
    async with running(bridges=several(uplink.port, "ax1")) as edge:
        for step in "", "ay1", "ax1":
            await edge.restart(bridges=several(uplink.port, step))
    assert "bridge 'a' takes over the backlog of 'a.former'" in caplog.messages


async def test_an_identity_without_a_digest_still_reveals_a_rename(uplink, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("broker_ext.bridges.stored_state.salted", lambda *_: b"")
        async with running(bridges=one(uplink.port, "hub", "t/#", username="a")) as edge:
            await publish(edge, b"t/1", b"x")
            assert bridge(edge).parts.stored_state.identity.secrets == b""
            earlier_release.undo()
            await edge.restart(bridges=one(uplink.port, "cloud", "t/#", "u/#", username="a"))
            assert await queued(edge, "hub", "cloud") == [0, 1]


@pytest.mark.parametrize(
    ("before", "after", "backlogs"),
    [
        pytest.param("ax1 bx2", "dx23 cx13", {"c": 1, "d": 2}, id="patterns choose"),
        pytest.param("ax1", "bx12 cx13", {"a": 1}, id="two heirs"),
        pytest.param("ax1 bx2", "cx12", {"a": 1, "b": 2}, id="two formers"),
        pytest.param("ax1", "ax12 bx3", {"a": 1}, id="a second bridge"),
        pytest.param("ax1 by2", "bx123 ay123", {"b": 1, "a": 2}, id="swap and edits"),
        pytest.param("ax1 by2", "ay1 bx2", {"a": 1, "b": 2}, id="corrected accounts"),
        pytest.param("ax1 by2", "ay12", {"a.former": 1, "a": 2}, id="a name is taken"),
        pytest.param("ax1", "bx12 ay1", {"b": 1}, id="a name is passed on"),
    ],
)
async def test_each_backlog_stays_with_its_account(uplink, before, after, backlogs):
    async with running(bridges=several(uplink.port, before)) as edge:
        for level in (1, 2):
            await publish(edge, b"%d/t" % level, *[b"x"] * level)
        names = sorted({"a.former", *"abcd"})
        configured = {text[0] for text in after.split()}
        for _ in range(2):
            await edge.restart(bridges=several(uplink.port, after))
            assert await queued(edge, *names) == [backlogs.get(name, 0) for name in names]
            assert (await parked(edge)).keys() == backlogs.keys() - configured


async def test_the_client_id_chooses_between_bridges_of_one_account(uplink):
    def named(**client_ids):
        each = partial(options, uplink.port, *patterns("t/#"), username="x")
        return bridges_settings({name: each(client_id=one) for name, one in client_ids.items()})

    async with running(bridges=named(a="first")) as edge:
        await publish(edge, b"t/1", b"x")
        await edge.restart(bridges=named(b="second", c="first"))
        assert await queued(edge, *"abc") == [0, 0, 1]


async def test_a_name_that_is_passed_on_is_noticed_behind_a_local_prefix(uplink):
    def each(user, pattern, prefix):
        topics = patterns(pattern, local_prefix=prefix, remote_prefix=prefix)
        return options(uplink.port, *topics, username=user)

    async with running(bridges=bridges_settings({"a": each("x", "t/#", "site/")})) as edge:
        await publish(edge, b"site/t/1", b"x")
        edited = {"a": each("y", "t/#", "site/"), "b": each("x", "site/t/+", "")}
        await edge.restart(bridges=bridges_settings(edited))
        assert await queued(edge, "a", "b") == [0, 1]


async def test_the_printed_cure_names_the_backlog_s_own_spare_name(uplink):
    async with running(bridges=several(uplink.port, "ax1")) as edge:
        for step in "", "ay2", "":
            await edge.restart(bridges=several(uplink.port, step))
        await publish(edge, b"2/t", b"for y")
        (row,) = await outbox_parked(edge.core)
        assert "to the name 'a.former-2'" in row["advice"]
        await edge.restart(bridges=several(uplink.port, "az2"))
        assert await parked(edge) == {"a.former-2": 1}


async def test_the_next_start_completes_an_interrupted_swap(uplink, disk):
    def named(first, second):
        return several(uplink.port, f"{first}x12 {second}y2")

    names = "ab"
    async with running(disk, bridges=named(*names)) as edge:
        await publish(edge, b"1/t", b"x")
        await publish(edge, b"2/t", b"both")
        client_ids = [each.client_id for each in edge.core.bridges.bridges]
        for nth in count(1):
            names = names[::-1]
            await edge.stop()
            is_interrupted = await crash_at_commit(edge, nth, bridges=named(*names))
            await edge.start()
            assert (await queued(edge, *names), await parked(edge)) == ([2, 1], {})
            assert [each.client_id for each in edge.core.bridges.bridges] == client_ids
            if not is_interrupted:
                break
        assert nth > 8


@pytest.mark.parametrize(
    ("steps", "backlogs"),
    [
        pytest.param(["by2", "ay2"], {"a.former": 1, "a": 2}, id="by a rename"),
        pytest.param(["by2", "ay1 by2"], {"a.former": 1, "b": 2}, id="by a new bridge"),
        pytest.param(["by2", "az2"], {"a.former": 1, "b": 2}, id="with a new account"),
        pytest.param(["by2", "ax1 by2"], {"a": 1, "b": 2}, id="by its own account"),
    ],
)
async def test_the_name_of_a_parked_backlog_is_taken_at_a_later_start(uplink, steps, backlogs):
    async with running(bridges=several(uplink.port, "ax1 by2")) as edge:
        for level in (1, 2):
            await publish(edge, b"%d/t" % level, *[b"x"] * level)
        for step in [*steps, steps[-1]]:
            await edge.restart(bridges=several(uplink.port, step))
        names = ["a", "a.former", "b"]
        assert await queued(edge, *names) == [backlogs.get(name, 0) for name in names]


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_a_parked_backlog_does_not_return_to_another_token(
    uplink, tmp_path, monkeypatch, is_upgraded
):
    (token := tmp_path / "token").write_text("a")
    hub = one(uplink.port, "hub", "t/#", username="token", password_file=str(token))
    async with running() as edge:
        with monkeypatch.context() as earlier_release:
            if is_upgraded:
                earlier_release.setattr("broker_ext.bridges.stored_state.salted", lambda *_: b"")
            await edge.restart(bridges=hub)
        await publish(edge, b"t/1", b"x")
        await edge.restart(bridges=hub)
        await edge.restart(bridges=())
        token.write_text("b")
        await edge.restart(bridges=hub)
        assert await queued(edge, "hub", "hub.former") == [0, 1]


async def test_a_name_that_only_resembles_a_spare_name_keeps_its_account(uplink):
    name = "hub.formerly"
    async with running(bridges=one(uplink.port, name, "t/#", username="x")) as edge:
        await publish(edge, b"t/1", b"x")
        await edge.restart(bridges=())
        await edge.restart(bridges=one(uplink.port, name, "t/#", username="y"))
        assert await queued(edge, name, f"{name}.former") == [0, 1]


@pytest.mark.parametrize("user", ["x", "y"])
async def test_giving_the_former_name_to_its_replacement_ends_the_warning(
    broker, uplink, disk, user
):
    async with running(disk, bridges=several(uplink.port, "ax1")) as edge:
        await publish(edge, b"1/t", b"1")
        await edge.restart(bridges=())
        await edge.restart(bridges=several(uplink.port, f"b{user}12"))
        await publish(edge, b"2/t", b"2")
        await publish(edge, b"1/t", b"3")
        assert await parked(edge) == {"a": 2}
        await edge.restart(bridges=several(uplink.port, f"a{user}12"))
        if user == "y":
            assert await parked(edge) == {"a.former": 2}
            await edge.restart(bridges=one(uplink.port, "a.former", "1/#", "2/#", username=user))
        there = await broker.subscriber(b"b", b"#")
        await uplink.restore()
        await publish(edge, b"1/t", b"end")
        assert await there.payloads(4) == [b"1", b"2", b"3", b"end"]
        assert (await parked(edge), await losses(edge)) == ({}, [])
        assert await edge.snapshot(BRIDGE_PREFIX + b"b") is None
