"""What an operator sees of withheld messages, and the cures. ``history/test_accounts.py`` has the
rule's property test."""

import asyncio
import shlex
from contextlib import asynccontextmanager
from functools import partial

import pytest

from broker_ext.admin import outbox as admin_outbox
from broker_ext.admin.outbox import (
    outbox_dead_letters,
    outbox_drop,
    outbox_reissue,
    outbox_reissue_many,
)
from broker_ext.admin.problems import problems
from broker_ext.config.sinks import BridgeSettings
from broker_ext.history.renames import PROFILES_MAX
from broker_ext.sinks import withholding
from broker_ext.sinks.renaming import IDENTITIES
from broker_ext.sinks.withholding import is_withheld
from broker_ext.system.command_lines import COMMAND
from storage.api import DropState
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.interrupted_start import crash_at_commit
from tests.broker_ext.sinks import steps
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.remote import Remote
from tests.broker_ext.sinks.webhooks import bodies, hook, with_endpoint
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.promise("P24")
WEATHER = {"filters": ("weather/#",)}


@asynccontextmanager
async def queued(*payloads):
    """Yield a broker whose webhook has a backlog of alerts, its vendor, and another vendor."""
    async with answering() as old, answering() as new:
        old.default = Answer(401)
        async with running(sinks=hook(old)) as broker:
            await steps.publish(broker, *payloads)
            await old.count(1)
            yield broker, old, new


async def settled(broker, dead):
    """Wait for this many dead letters, and return the texts of the problem."""

    async def has_them():
        await steps.advance(broker, ms=1000)
        return (await steps.backlog(broker)).dead == dead

    await until(has_them)
    await steps.advance(broker, ms=1000)
    await broker.core.sinks.report_withheld()
    rows = (await problems(broker.core))["problems"]
    return [one["text"] for one in rows if one["kind"] == "withheld"]


async def follow(folder, text, verb):
    (line,) = (one for one in COMMAND.findall(text) if f" {verb} " in one)
    done = await command(folder, *shlex.split(line.partition(" --data ")[0])[1:])
    assert done.exit_code == 0, done.output
    return done.output


@pytest.mark.promise("P24a", "P24b")
async def test_another_account_gets_only_the_topics_of_its_filters():
    async with queued(b"order") as (broker, _, new):
        await broker.restart(sinks=hook(new, workers=1, **WEATHER))
        await steps.publish(broker, b"sunny", topic=b"weather/1")
        await steps.done(broker, 1)
        assert bodies(new) == [b"sunny"]
        await settled(broker, 1)
        (letter,) = await steps.dead_letters(broker)
        assert (letter.message.payload, is_withheld(letter)) == (b"order", True)


@pytest.mark.unix_socket
@pytest.mark.parametrize("cure", ["reissue", pytest.param("drop", marks=pytest.mark.thorough)])
async def test_each_printed_cure_touches_only_the_withheld_messages(cure, tmp_path):
    large = bytes(1 << 20)  # is stored without its reason
    async with queued(b"1", large, b"3") as (broker, _, new):
        await broker.restart(sinks=hook(new, workers=1, **WEATHER))
        new.answers.append(Answer(422))
        await steps.publish(broker, b"bad", b"sunny", topic=b"weather/1")
        await steps.done(broker, 1)
        await settled(broker, 4)
        await broker.restart()
        (text,) = await settled(broker, 4)
        assert text.startswith("3 message(s) are withheld")
        assert f"account at http://127.0.0.1:{new.port} may have them" in text
        async with controlled(broker, tmp_path):
            assert "warning withheld" in (await command(tmp_path, "health")).output
            assert (await follow(tmp_path, text, "dead-letters")).count("alerts/a") == 3
            output = await follow(tmp_path, text, cure)
            assert await settled(broker, 1) == []
            assert "withheld" not in (await command(tmp_path, "health")).output
        sent = [b"1", large, b"3"] if cure == "reissue" else []
        await steps.done(broker, 1 + len(sent))
        assert bodies(new) == [b"bad", b"sunny", *sent]
        assert (f"present account at http://127.0.0.1:{new.port}" in output) == bool(sent)
        assert [one.message.payload for one in await steps.dead_letters(broker)] == [b"bad"]


@pytest.mark.thorough
@pytest.mark.unix_socket
@pytest.mark.parametrize("page", [1, 200])
@pytest.mark.parametrize("words", ["drop --all alerts", "purge --dead 0s", "purge --dead 1h"])
async def test_clearing_a_queue_skips_the_withheld_messages(words, page, tmp_path, monkeypatch):
    monkeypatch.setattr(admin_outbox, "PURGE_MAX", page)
    async with answering() as old, answering() as new:
        old.answers.append(Answer(422))
        old.default, new.default = Answer(401), Answer(422)
        async with running(sinks=hook(old, workers=1)) as broker:
            await steps.publish(broker, b"failed before")
            await settled(broker, 1)
            await steps.publish(broker, b"1", b"2")
            await old.count(2)
            await broker.restart(sinks=hook(new, **WEATHER))
            await settled(broker, 3)
            await steps.publish(broker, b"failed after", topic=b"weather/1")
            await settled(broker, 4)
            if is_old_only := "1h" in words:
                await steps.advance(broker, ms=7_200_000)
                await steps.publish(broker, b"recent", topic=b"weather/1")
                await settled(broker, 5)
            async with controlled(broker, tmp_path):
                done = await command(tmp_path, "outbox", *words.split())
                assert (done.exit_code, "Keeping 2 withheld" in done.stderr) == (0, True)
                left = [one.message.payload for one in await steps.dead_letters(broker)]
                assert left == [b"1", b"2", *([b"recent"] if is_old_only else [])]
                await follow(tmp_path, done.stderr, "drop")
            assert (await steps.backlog(broker)).dead == is_old_only


@pytest.mark.thorough
@pytest.mark.unix_socket
@pytest.mark.parametrize("cure", [pytest.param("reissue", marks=pytest.mark.main_path), "drop"])
@pytest.mark.parametrize("limit", [{"max_dead_letters": 10}, {"max_dead_bytes": 10_500}])
@pytest.mark.promise("P24d")
async def test_a_sink_pauses_before_a_limit_and_resumes_after_a_cure(limit, cure, tmp_path):
    async with queued(*[bytes(1000)] * 12) as (broker, _, new):
        await broker.restart(sinks=hook(new, **WEATHER), **limit)
        await settled(broker, 9)
        await steps.run_for(broker, 300, step_s=60)
        (text,) = await settled(broker, 9)
        assert "The sink is paused" in text
        async with controlled(broker, tmp_path):
            await follow(tmp_path, text, cure)
            (text,) = await settled(broker, 3)
            assert "paused" not in text
            await follow(tmp_path, text, cure)
        assert await settled(broker, 0) == []
        await steps.done(broker, 12 if cure == "reissue" else 0)
        assert steps.sink(broker).trouble == ""
        assert broker.core.metrics.dead_letters_deleted == 0


@pytest.mark.thorough
async def test_rejected_messages_do_not_displace_withheld_messages():
    async with queued(b"order") as (broker, _, new):
        new.default = Answer(422)
        await broker.restart(sinks=hook(new, **WEATHER), max_dead_letters=40)
        await settled(broker, 1)
        await steps.publish(broker, *[b"bad"] * 38, topic=b"weather/1")
        await settled(broker, 39)
        await steps.publish(broker, *[b"bad"] * 5, topic=b"weather/1")
        await steps.run_for(broker, 300, step_s=60)
        oldest, *others = await steps.dead_letters(broker)
        assert (is_withheld(oldest), len(others)) == (True, 38)
        await outbox_drop(broker.core, message_id=oldest.id, actor="ann")
        await steps.advance(broker, ms=1000)
        await broker.core.sinks.report_withheld()
        await steps.after_pauses(broker, lambda: len(new.requests) == 43)


@pytest.mark.thorough
async def test_without_room_for_any_dead_letter_the_problem_names_the_limit():
    async with queued(b"order") as (broker, _, new):
        await broker.restart(sinks=hook(new, **WEATHER), max_dead_letters=1)
        await until(lambda: steps.sink(broker).trouble)
        await steps.drained(broker)
        (text,) = await settled(broker, 0)
        assert "raise max_dead_letters" in text
        assert new.requests == []


@pytest.mark.thorough
async def test_a_sink_whose_account_never_changed_needs_no_profile_of_its_former_filter():
    async with queued(b"order") as (broker, old, _):
        await broker.core.committer.apply(DropState(IDENTITIES.prefix))
        await broker.restart(sinks=hook(old, **WEATHER))
        old.default = Answer()
        await steps.after_pauses(broker, lambda: steps.sink(broker).metrics.done)
        assert await settled(broker, 0) == []


@pytest.mark.thorough
async def test_a_change_of_the_account_is_remembered_for_longer_than_its_profile():
    async with queued(b"order") as (broker, _, new):
        for number in range(PROFILES_MAX + 2):
            await broker.restart(
                sinks=hook(new, filters=(f"weather/{number}",)), max_dead_letters=1
            )
        await broker.restart(sinks=hook(new, **WEATHER))
        assert len(await settled(broker, 1)) == 1
        assert new.requests == []


@pytest.mark.thorough
@pytest.mark.parametrize("change", ["crash", "reload"])
async def test_a_reissue_in_flight_is_not_repeated_to_the_next_account(change, tmp_path):
    (token := tmp_path / "token").write_text("second")
    async with queued(b"order") as (broker, _, new):
        sinks = hook(new, header_files={"Authorization": str(token)}, **WEATHER)
        await broker.restart(sinks=sinks)
        await settled(broker, 1)
        new.default = Answer(500, stall=asyncio.Event())
        await outbox_reissue(broker.core, message_id=1, actor="ann")
        await new.count(1)
        broker.clock.advance(ms=1000)
        token.write_text("third")
        if change == "crash":
            await broker.crash()
            await broker.start()
        else:
            broker.core.sinks.reload()
        new.default.stall.set()
        await settled(broker, 1)
        assert [one.headers["authorization"] for one in new.requests] == ["second"]


@pytest.mark.thorough
async def test_many_dead_letters_are_reissued_in_the_given_order_despite_refusals():
    async with queued(b"1", bytes(4 << 20), b"3") as (broker, _, new):
        await broker.restart(sinks=hook(new, workers=1, **WEATHER))
        await settled(broker, 3)
        result = await outbox_reissue_many(
            broker.core, message_ids=(3, 99, 2, 3, 1), actor="ann", foreign=True
        )
        assert [one["message_id"] for one in result["reissued"]] == [3, 2, 1]
        refused = [(one["message_id"], one["code"]) for one in result["refused"]]
        assert refused == [(99, 404), (3, 409)]
        await steps.done(broker, 3)
        assert [one[:1] for one in bodies(new)] == [b"3", b"\0", b"1"]


@pytest.mark.thorough
async def test_an_undo_delivers_the_own_messages_and_withholds_those_of_the_other_account():
    async with queued(b"1", b"2") as (broker, old, new):
        new.default = Answer(401)
        await broker.restart(sinks=hook(new, **WEATHER))
        await steps.publish(broker, b"sunny", topic=b"weather/`amqtt-durable stop`")
        (text,) = await settled(broker, 2)
        assert "include 'alerts/a', but the sink has the filters 'weather/#'" in text
        assert "restore the sink's former address" in text
        old.default, refused = Answer(), len(old.requests)
        await broker.restart(sinks=hook(old, workers=1))
        await steps.done(broker, 2)
        (text,) = await settled(broker, 1)
        assert bodies(old)[refused:] == [b"1", b"2"]
        assert "include 'weather/" in text
        assert "the filters 'alerts/#'" in text
        assert len(COMMAND.findall(text)) == 3


@pytest.mark.thorough
@pytest.mark.parametrize("commit", [None, *range(1, 7)])
async def test_a_corrected_filter_leaves_the_newest_state_on_the_hub(commit, monkeypatch):
    """The limit pauses the sink, so that newer states wait in the outbox and in the history."""
    monkeypatch.setattr(withholding, "REQUEUE_MAX", 1)

    def uplink(port, name):
        where = {"host": "127.0.0.1", "port": port, "outstanding": 4}
        return {"sinks": (BridgeSettings(name="alerts", filters=(name,), **where),)}

    hub, states = await Remote().start(), [b"%d" % number for number in range(10)]
    async with running(**uplink(free_port(), "alerts/#")) as broker:
        await steps.publish(broker, *states[:-1], retain=True)
        await broker.restart(**uplink(hub.port, "alrets/#"), max_dead_letters=4)
        await settled(broker, 3)
        await broker.crash()
        if commit:
            await hub.stop()
            await crash_at_commit(broker, commit, **uplink(hub.port, "alerts/#"))
            await hub.start()
        await broker.start(**uplink(hub.port, "alerts/#"))
        await steps.publish(broker, states[-1], retain=True)
        await steps.after_pauses(broker, lambda: len(hub.taken) >= len(states))
        assert [one.payload for one in hub.taken] == states
        assert await settled(broker, 0) == []
    await hub.stop()


@pytest.mark.thorough
async def test_a_corrected_filter_after_a_new_token_sends_all_that_has_not_expired():
    async with queued(b"order") as (broker, old, _):
        await steps.publish(broker, b"brief", expires_ms=broker.clock.now_ms() + 60_000)
        token = {"headers": {"Authorization": "second"}}
        await broker.restart(sinks=hook(old, filters=("alrets/#",), **token))
        await settled(broker, 2)
        broker.clock.advance(ms=61_000)
        old.default, refused = Answer(), len(old.requests)
        await broker.restart(sinks=hook(old, **token))
        await steps.done(broker, 1)
        assert await settled(broker, 0) == []
        assert bodies(old)[refused:] == [b"order"]
        assert (await steps.backlog(broker)).expired == 1


@pytest.mark.thorough
async def test_a_reload_of_the_former_token_delivers_its_messages(tmp_path):
    (token := tmp_path / "token").write_text("first")
    files = {"header_files": {"Authorization": str(token)}}
    async with queued(b"order") as (broker, old, _):
        await broker.restart(sinks=hook(old, **files))
        token.write_text("second")
        await broker.restart(sinks=hook(old, **files, **WEATHER))
        await settled(broker, 1)
        old.default = Answer()
        token.write_text("first")
        broker.core.sinks.reload()
        await broker.core.sinks.report_withheld()
        await steps.after_pauses(broker, lambda: steps.sink(broker).metrics.done)
        assert "second" not in {one.headers.get("authorization") for one in old.requests}


@pytest.mark.thorough
@pytest.mark.unix_socket
async def test_reissuing_all_skips_a_former_account_s_dead_letters_and_prints_the_cure(tmp_path):
    async with with_endpoint(Answer(422)) as (broker, _), answering(Answer(422)) as new:
        await steps.publish(broker, b"order")
        await settled(broker, 1)
        await broker.restart(sinks=hook(new, **WEATHER))
        await steps.publish(broker, b"sunny", topic=b"weather/1")
        await settled(broker, 2)
        async with controlled(broker, tmp_path):
            done = await command(tmp_path, "outbox", "reissue", "--all", "alerts")
            await steps.done(broker, 1)
            assert (done.exit_code, bodies(new)) == (0, [b"sunny", b"sunny"])
            assert "skipped 1 message(s), because the sink's present account" in done.output
            warning = (await follow(tmp_path, done.output, "reissue")).splitlines()[0]
        assert "1 message(s) of sink 'alerts' go to its present account at http://" in warning
        assert warning.endswith("such as 'alerts/a'")
        await steps.done(broker, 2)
        assert bodies(new)[-1] == b"order"


@pytest.mark.promise("P24c")
async def test_the_api_reissues_many_foreign_messages_only_on_request():
    async with queued(b"order") as (broker, _, new):
        await broker.restart(sinks=hook(new, **WEATHER))
        new.answers.append(Answer(422))
        await steps.publish(broker, b"bad", topic=b"weather/1")
        await settled(broker, 2)
        page = await outbox_dead_letters(broker.core, queue="alerts", withheld=True, limit=1)
        (letter,) = page["dead_letters"]
        assert (letter["topic"], page["next"]) == ("alerts/a", "")
        reissue = partial(outbox_reissue_many, broker.core, message_ids=(letter["id"],), actor="a")
        (refusal,) = (await reissue())["refused"]
        assert (refusal["code"], refusal["skipped"]) == (412, "foreign")
        assert (await reissue(foreign=True))["refused"] == []
        await steps.done(broker, 1)
        assert bodies(new) == [b"bad", b"order"]


@pytest.mark.thorough
@pytest.mark.unix_socket
async def test_the_withheld_messages_of_a_removed_sink_are_still_listed(tmp_path):
    async with queued(b"order") as (broker, _, new):
        await broker.restart(sinks=hook(new, **WEATHER))
        await settled(broker, 1)
        await broker.restart(sinks=())
        async with controlled(broker, tmp_path):
            done = await command(tmp_path, "outbox", "dead-letters", "--withheld")
        assert "alerts/a" in done.output
