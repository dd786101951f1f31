"""Every outcome of the resume check, with a paho client and a real broker process."""

import json
import time
from typing import TYPE_CHECKING, Literal

import pytest

from storage.rows.kv import U64, Space
from storage.rows.meta import read_counters
from tests.support.platforms import IS_LINUX
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from storage.rows.kv import WriteTxn
    from tests.resume.deployment import Deployment
    from tests.storage.engine.raw import Files

    Deployments = Callable[..., AbstractContextManager[Deployment]]


def numbered(first: int, last: int) -> list[str]:
    return [f"m{n}" for n in range(first, last + 1)]


# ------------------------------------------------------------------------------------- ok


def test_a_session_resumes_where_it_was(deployment: Deployments) -> None:
    # With `durability: os`, other systems treat a kill as a power cut.
    with deployment(durability="os" if IS_LINUX else "fsync") as s:
        device = s.offline_session("dev", "a/+")
        s.publish("a/1", *numbered(1, 20))
        s.kill().start()
        assert device.connect().session_present is True
        assert device.texts(20) == numbered(1, 20)
        s.counted(resumed=1, verified=1, resets={}, rebound=0, gaps=0)
        device.disconnect()
        assert device.connect().session_present is True
        assert device.texts(0) == []
        assert s.resets() == []


# --------------------------------------------------------------------------- 410, pruned


def test_a_session_that_lost_history_is_reset(deployment: Deployments) -> None:
    with deployment(max_messages=10) as s:
        device = s.offline_session("dev", "a")
        s.publish("a", *numbered(1, 50))
        s.counted(resets={"max_messages": 1})
        assert s.logged("'dev'", "reset client=", "reason='max_messages'", "history after 0") == 1
        wait_until(s.resets, "the plugin is not told")
        (told,) = s.resets()
        assert (told["client_id"], told["reason"], told["position"]) == ("dev", "max_messages", 0)
        assert device.connect().session_present is False
        s.counted(resets={"max_messages": 1}, resumed=0)
        # The new session has no subscriptions and no queued messages.
        s.publish("a", "m51")
        assert device.texts(0) == []
        device.subscribe("a")
        s.publish("a", "m52")
        assert device.texts(1) == ["m52"]
        device.disconnect()
        assert device.connect().session_present is True


def test_a_delivery_in_flight_that_was_pruned_resets(deployment: Deployments) -> None:
    """It was sent and never acknowledged: the broker cannot send it again."""
    with deployment(max_age=1) as s:
        device = s.device("dev")
        device.paho.manual_ack_set(on=True)
        device.connect().subscribe("a")
        s.publish("a", "m1")
        wait_until(lambda: device.unread, "not delivered")
        device.disconnect()
        s.counted(resets={"max_age": 1})
        assert device.connect().session_present is False


# ------------------------------------------------------------------- unaffected sessions


def test_only_sessions_that_needed_a_pruned_message_are_reset(deployment: Deployments) -> None:
    with deployment(max_messages=10) as s:
        resumed = {
            "exact": s.offline_session("exact", "quiet/1"),
            "wild": s.offline_session("wild", "quiet/+", "elsewhere/#"),
            "qos0": s.offline_session("qos0", "busy/#", qos=0),
            "grown": s.offline_session("grown", "quiet/#"),
        }
        refused = {
            "busy": s.offline_session("busy", "busy/1"),
            "plus": s.offline_session("plus", "+/1"),
            "hash": s.offline_session("hash", "#"),
            "both": s.offline_session("both", "quiet/1", "busy/+"),
        }
        reader = s.device("reader").connect().subscribe("busy/2")
        s.publish("busy/2", "read")  # delivered before it is pruned
        assert reader.texts(1) == ["read"]
        resumed["reader"] = reader.disconnect()
        s.publish("busy/1", *numbered(1, 49))
        s.counted(resets={"max_messages": len(refused)})
        wait_until(lambda: {r["client_id"] for r in s.resets()} == set(refused), "not told of each")
        resumed["late"] = s.offline_session("late", "busy/#", "+/1")
        resumed["grown"].connect().subscribe("busy/#", "+/1").disconnect()
        s.publish("quiet/1", "after")
        s.restart()
        expected = {"exact": ["after"], "wild": ["after"], "late": ["after"], "grown": ["after"]}
        for name, device in resumed.items():
            assert device.connect().session_present is True, name
            assert device.texts(len(expected.get(name, []))) == expected.get(name, []), name
        assert s.metrics["resets"] == {}
        for name, device in refused.items():
            assert device.connect().session_present is False, name


# ----------------------------------------------------------------------- 409, generation


def replace_generation(files: Files) -> None:
    """Write another generation to the sidecar file, as if the database had been replaced."""
    sidecar = json.loads(files.sidecar.read_text())
    sidecar["generation"] = "f" * 32
    files.sidecar.write_text(json.dumps(sidecar))


def lose_sidecar(files: Files) -> None:
    files.sidecar.unlink()


@pytest.mark.parametrize("change", [replace_generation, lose_sidecar])
def test_a_session_of_another_generation_resumes_unchecked_only_once(
    deployment: Deployments, change: Callable[[Files], None]
) -> None:
    with deployment() as s:
        device = s.offline_session("dev", "a")
        s.publish("a", *numbered(1, 20))
        s.stop()
        change(s.files)
        s.start()
        assert s.logged("new database generation") == 2
        assert device.connect().session_present is True
        s.counted(rebound=1, resumed=0)
        assert s.logged("'dev'", "is of generation", "unchecked client=") == 1
        assert device.texts(20) == numbered(1, 20)
        s.counted(verified=1)
        device.disconnect()
        s.restart(on_generation_change="reset")  # the session now has the new generation
        assert device.connect().session_present is True
        assert device.texts(0) == []
        s.counted(rebound=0, resumed=1, resets={})
        assert s.resets() == []


@pytest.mark.parametrize("change", [replace_generation, lose_sidecar])
def test_another_generation_is_reset_where_so_configured(
    deployment: Deployments, change: Callable[[Files], None]
) -> None:
    with deployment(on_generation_change="reset") as s:
        device = s.offline_session("dev", "a")
        s.publish("a", *numbered(1, 20))
        s.stop()
        change(s.files)
        s.start()
        assert device.connect().session_present is False
        s.counted(rebound=0, resumed=0, resets={"generation-changed": 1})
        assert s.logged("'dev'", "reset client=", "is of generation") == 1
        told = {"client_id": "dev", "reason": "generation-changed", "position": 0, "floor": 0}
        wait_until(lambda: s.resets() == [told], "the plugin is not told")
        assert device.texts(0) == []


@pytest.mark.parametrize("choice", ["resume", "reset"])
def test_an_older_copy_of_the_data_is_another_generation(
    deployment: Deployments, choice: Literal["resume", "reset"]
) -> None:
    with deployment(on_generation_change=choice) as s:
        device = s.offline_session("dev", "a")
        s.publish("a", *numbered(1, 5))
        copy = s.stop().back_up()
        s.start()
        newcomer = s.offline_session("new", "a")
        s.publish("a", *numbered(6, 10))
        s.stop().restore(copy)
        s.start()
        assert s.logged("new database generation", "restored from a backup") == 1
        assert s.logged("identity file", ".identity.json") == 1
        assert newcomer.connect().session_present is False  # the copy lacks this session
        assert device.connect().session_present is (choice == "resume")
        assert device.texts(5 if choice == "resume" else 0) == (
            numbered(1, 5) if choice == "resume" else []
        )
        s.counted(rebound=int(choice == "resume"))


# ---------------------------------------------------------------------- 409, ahead of head


def lose_tail(files: Files, head: int) -> None:
    """Delete the history after ``head``, and leave the consumers' records unchanged."""

    def work(txn: WriteTxn) -> None:
        counters = read_counters(txn)
        for key, raw in list(txn.scan(Space.HISTORY, U64.pack(head + 1))):
            txn.delete(Space.HISTORY, key)
            counters.blocks -= 1
            counters.bytes -= len(raw)
        counters.head = head
        counters.indexed = min(counters.indexed, head)
        counters.write(txn)

    files.alter(work)


@pytest.mark.parametrize("choice", ["resume", "reset"])
def test_a_position_ahead_of_the_log_is_never_trusted(
    deployment: Deployments, choice: Literal["resume", "reset"]
) -> None:
    with deployment(on_generation_change=choice) as s:
        ahead = s.device("ahead").connect().subscribe("a")
        behind = s.offline_session("behind", "a")
        s.publish("a", *numbered(1, 20))
        assert ahead.texts(20) == numbered(1, 20)
        ahead.disconnect()
        s.stop()
        lose_tail(s.files, 10)
        s.start()
        assert ahead.connect().session_present is False
        s.counted(resets={"position-ahead": 1})
        assert s.logged("'ahead'", "reset client=") == 1
        told = {"client_id": "ahead", "reason": "position-ahead", "position": 20, "floor": 0}
        wait_until(lambda: told in s.resets(), "the plugin is not told")
        assert behind.connect().session_present is (
            choice == "resume"
        )  # of the old generation, not ahead
        # The lost offsets are reused, and the client receives the new messages.
        ahead.subscribe("a")
        s.publish("a", *numbered(11, 15))
        assert ahead.texts(5) == numbered(11, 15)
        if choice == "resume":
            assert behind.texts(15) == numbered(1, 15)


# -------------------------------------------------------------------------- 410, damaged


def test_a_damaged_message_resets_only_its_subscribers(deployment: Deployments) -> None:
    with deployment() as s:
        hit = [s.offline_session("hit", "a"), s.offline_session("wild", "#")]
        spared = s.offline_session("spared", "b/+")
        s.publish("a", "m1", "m2", "m3")
        s.publish("b/1", *numbered(1, 5))
        s.stop()
        s.files.flip_block(2, -1)  # the last byte of a block is the last of its last payload
        s.start()
        for device in hit:
            # the damage is found only when it is read
            assert device.connect().session_present is True
            device.wait_until_closed()
            assert b"m2" not in device.unread
            assert device.connect().session_present is False
            assert device.texts(0) == []
        s.counted(resets={"history-unavailable": 2})
        assert s.logged("reset client=", "history after", "lost through 2") == 2
        wait_until(lambda: {r["client_id"] for r in s.resets()} == {"hit", "wild"}, "not told")
        assert spared.connect().session_present is True
        assert spared.texts(5) == numbered(1, 5)
        # New messages on the topic are delivered.
        hit[0].subscribe("a")
        s.publish("a", "m4")
        assert hit[0].texts(1) == ["m4"]


def test_a_damaged_delivery_in_flight_resets(deployment: Deployments) -> None:
    with deployment() as s:
        device = s.device("dev")
        device.paho.manual_ack_set(on=True)
        device.connect().subscribe("a")
        s.publish("a", "m1")
        wait_until(lambda: device.unread, "not delivered")
        device.disconnect()
        s.stop()
        s.files.flip_block(1, -1)
        s.start()
        device.connect().wait_until_closed()
        assert device.unread == []
        assert device.connect().session_present is False
        s.counted(resets={"history-unavailable": 1})


def test_a_damaged_record_is_neither_resumed_nor_replaced(deployment: Deployments) -> None:
    """The session's user is unknown, so no client may take the session (P14)."""
    with deployment(on_unavailable="refuse") as s:
        device = s.offline_session("dev", "a")
        other = s.offline_session("other", "a")
        s.publish("a", *numbered(1, 3))
        s.stop()
        s.files.flip(Space.CONSUMER, U64.pack(1), -1)
        s.start()
        assert device.connect_refused() != 0
        device.wait_until_closed()
        assert other.connect().session_present is True
        assert other.texts(3) == numbered(1, 3)


# ------------------------------------------------------------------------------------ skip


def test_skip_delivers_the_remaining_messages_and_reports_the_gap(deployment: Deployments) -> None:
    with deployment(max_messages=10, on_history_pruned="skip") as s:
        device = s.offline_session("dev", "a")
        s.publish("a", *numbered(1, 50))
        s.counted(head=50, floor=40)
        s.restart()  # otherwise the cached messages would be delivered too
        assert device.connect().session_present is True
        assert device.texts(10) == numbered(41, 50)
        s.counted(gaps=1, resets={}, resumed=1)
        assert s.logged("'dev'", "skipped client=", "lost through 40") == 1
        device.disconnect()
        assert device.connect().session_present is True
        assert device.texts(0) == []
        s.counted(gaps=1)


def test_skip_drops_a_delivery_in_flight_that_is_gone(deployment: Deployments) -> None:
    with deployment(max_messages=10, on_history_pruned="skip") as s:
        device = s.device("dev")
        device.paho.manual_ack_set(on=True)
        device.connect().subscribe("a")
        s.publish("a", "m1")
        wait_until(lambda: device.unread, "not delivered")
        device.disconnect()
        device.paho.manual_ack_set(on=False)
        s.publish("a", *numbered(2, 50))
        s.counted(floor=40)
        s.restart()
        assert device.connect().session_present is True
        assert device.texts(10) == numbered(41, 50)
        wait_until(lambda: s.metrics["gaps"] >= 1, "the gap is not counted")
        assert s.logged("'dev'", "skipped client=") >= 1


# ---------------------------------------------------------------------------------- expiry


def test_a_session_that_expired_is_gone(deployment: Deployments) -> None:
    with deployment(session_expiry_interval=1) as s:
        device = s.offline_session("dev", "a")
        s.publish("a", *numbered(1, 5))
        device.connect()
        assert device.session_present is True
        device.disconnect()
        s.counted(expired=1)
        assert device.connect().session_present is False
        device.subscribe("a")
        s.publish("a", "new")
        assert device.texts(1) == ["new"]  # its PUBACK shows that it has read the CONNACK
        time.sleep(2.1)  # an online session does not expire
        device.disconnect()
        assert device.connect().session_present is True
