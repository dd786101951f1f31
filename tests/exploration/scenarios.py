"""The scenarios of the exploration. Each has a few scripted clients that provoke one kind of race.

A scenario has no assertions, because ``promises.py`` checks every run. A *link* is one connection,
named ``client/number``. Links connect in any order, unless their scripts begin with a wait.
"""

from typing import TYPE_CHECKING, Any, Final

from broker_ext.config.settings import Settings
from tests.exploration.clients import (
    disconnect,
    drop,
    publish,
    settled,
    subscribe,
    unsubscribe,
    wait_step,
)
from tests.exploration.cluster import Cluster
from tests.exploration.explore import Scenario
from tests.exploration.world import World

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.exploration.choices import Chooser
    from tests.exploration.clients import Link, Step

__all__ = ["SCENARIOS", "scenario"]

SCENARIOS: Final[dict[str, Scenario]] = {}


def scenario(**facts: Any) -> Callable[[Callable[[World], None]], Scenario]:
    """Register a function that sets up a world as a scenario. ``facts`` are passed to ``World``."""

    def decorate(set_up: Callable[[World], None]) -> Scenario:
        def make(chooser: Chooser) -> World:
            world = World(chooser, **facts)
            with world.loop.running():
                set_up(world)
            return world

        name = set_up.__name__
        SCENARIOS[name] = Scenario(name, make)
        return SCENARIOS[name]

    return decorate


def accepted(name: str) -> Step:
    """Wait until a link was accepted, or has failed."""

    def condition(world: World) -> bool:
        link = _link(world, name)
        return link.accepted or link.closing or link.gone

    return wait_step(f"{name} is accepted", condition)


def link_ended(name: str) -> Step:
    """Wait until a link has ended."""
    return wait_step(f"{name} is over", lambda world: _link(world, name).gone)


def subscribed(name: str) -> Step:
    """Wait until a link's first SUBSCRIBE was answered."""
    return wait_step(f"{name} has subscribed", lambda world: _link(world, name).answers > 0)


def script_done(name: str) -> Step:
    """Wait until a link has finished its script, or has ended."""
    return wait_step(
        f"{name} has said all",
        lambda world: _link(world, name).gone or not _link(world, name).steps,
    )


def _link(world: World, name: str) -> Link:
    return next(link for link in world.links if link.name == name)


# ------------------------------------------------------------------------------ the shapes


@scenario(faults=1)
def takeover_while_messages_flow(world: World) -> None:
    """A takeover races with acknowledgements, running commits and a failing commit."""
    world.link("dev/1", subscribe((b"t", 1), (b"u", 2)), settled())
    world.link("dev/2", script_done("dev/1"), subscribe((b"t", 1), (b"u", 2)))
    world.link(
        "pub/1",
        script_done("dev/1"),
        *(publish(b"t", 1), publish(b"u", 2), publish(b"t", 2), publish(b"u", 1)),
        settled(),
        disconnect(),
        clean=True,
    )


@scenario()
def acknowledgements_in_the_turn_of_the_takeover(world: World) -> None:
    world.link("pub/1", accepted("dev/1"), publish(b"t", 1), publish(b"t", 2), publish(b"t", 1))
    world.link("dev/1", subscribe((b"#", 2)), settled())
    world.link("dev/2", wait_step("delivered", lambda w: bool(_link(w, "dev/1").received)))
    world.link("dev/3", wait_step("delivered", lambda w: bool(_link(w, "dev/1").received)))


@scenario(faults=1, checks_acl=True, slow=frozenset({"may_subscribe"}))
def late_subscribe(world: World) -> None:
    """A SUBSCRIBE that waits for a slow plugin must not change the session after a takeover."""
    world.link("dev/1", subscribe((b"old", 1)), subscribe((b"more", 1)))
    world.link("dev/2", accepted("dev/1"), subscribe((b"new", 1)), clean=False)
    world.link("dev/3", accepted("dev/1"), settled(), disconnect(), clean=True)


@scenario(faults=1)
def save_in_flight_at_a_clean_start(world: World) -> None:
    """A write of the old session must not take effect after a clean start."""
    world.link("dev/1", subscribe((b"t", 1), (b"u", 2)), publish(b"t", 1), publish(b"u", 2))
    world.link("dev/2", accepted("dev/1"), subscribe((b"t", 0)), clean=True)
    world.link("dev/3", accepted("dev/2"), subscribe((b"x", 1)))


@scenario(faults=2)
def concurrent_subscription_changes(world: World) -> None:
    """Two SUBSCRIBEs of one session, and changes of one filter from two connections."""
    world.link(
        "dev/1",
        subscribe((b"a", 1), (b"b", 0)),
        subscribe((b"a", 2), (b"b", 1)),
        unsubscribe(b"a"),
        subscribe((b"a", 0), (b"c", 1)),
        pipelines=True,
    )
    world.link("dev/2", accepted("dev/1"), unsubscribe(b"a", b"c"), subscribe((b"a", 1)))
    world.link("pub/1", publish(b"a", 1), publish(b"b", 2), publish(b"c", 1))


@scenario(faults=1)
def contexts_subscribe_beside_the_client(world: World) -> None:
    """``context.add_subscription`` of amqtt beside SUBSCRIBE, CONNECT and clean start."""
    world.link("dev/1", subscribe((b"a", 1)), unsubscribe(b"b"), subscribe((b"b", 1)))
    world.link("dev/2", accepted("dev/1"), subscribe((b"a", 2)), drop())
    for topic_filter in (b"a", b"b"):
        world.event(
            f"a plugin subscribes dev to {topic_filter!r}",
            lambda _: True,
            lambda w, f=topic_filter: w.subscribes(b"dev", f, 1),  # type: ignore[misc]
        )


@scenario(faults=1)
def wills_of_two_connections(world: World) -> None:
    """An older connection must neither delete nor publish a newer connection's will."""
    world.link("watch/1", subscribe((b"will/#", 1)), settled())
    world.link("dev/1", script_done("watch/1"), will=b"will/1")
    world.link("dev/2", accepted("dev/1"), disconnect(), will=b"will/2")
    world.link("dev/3", accepted("dev/1"), drop(), will=b"will/3")


@scenario(faults=1, checks_acl=True, slow=frozenset({"may_publish_will", "authenticate"}))
def wills_that_wait_for_a_plugin(world: World) -> None:
    world.link("watch/1", subscribe((b"will/#", 1)), settled())
    world.link("dev/1", script_done("watch/1"), will=b"will/1", droppable=True)
    world.link("dev/2", accepted("dev/1"), will=b"will/2", clean=True)


@scenario(faults=1, checks_acl=True, slow=frozenset({"may_publish_will"}))
def wills_after_a_crash(world: World) -> None:
    """A client reconnects while the broker recovers its will after a crash."""
    world.link("watch/1", subscribe((b"will/#", 1)), settled())
    dev = world.link("dev/1", script_done("watch/1"), will=b"will/dev", droppable=True)
    world.died(b"dev", b"will/dev")
    world.event("the time to come back is over", lambda _: True, lambda w: w.recover(dev))


@scenario(faults=1, slow=frozenset({"authenticate"}))
def connects_in_line(world: World) -> None:
    """A CONNECT must not overtake an earlier CONNECT whose session is still loading."""
    world.link("pub/1", publish(b"t", 1), publish(b"t", 2))
    world.link("dev/1", subscribe((b"t", 1)), pipelines=True)
    world.link("dev/2", subscribe((b"t", 2)), pipelines=True, clean=True)
    world.link("dev/3", subscribe((b"t", 1)), pipelines=True)
    world.link("dev/4", unsubscribe(b"t"), pipelines=True)


@scenario(faults=1, slow=frozenset({"authenticate"}))
def client_leaves_between_two_steps_of_connect(world: World) -> None:
    world.link("watch/1", subscribe((b"will/#", 1)), settled())
    for number, clean in enumerate((False, True, False), 1):
        world.link(
            f"dev/{number}",
            script_done("watch/1"),
            subscribe((b"t", 1)),
            drop(),
            will=b"will/dev",
            clean=clean,
            pipelines=True,
        )


@scenario(faults=1)
def client_leaves_during_its_first_connect(world: World) -> None:
    world.link("dev/1", subscribe((b"t", 1)), will=b"w", pipelines=True, droppable=True)
    world.link("dev/2", link_ended("dev/1"), drop(), will=b"w", pipelines=True)


@scenario(faults=2)
def unsubscribe_whose_save_fails(world: World) -> None:
    """An UNSUBSCRIBE whose commit fails must not be acknowledged. The client retries it."""
    world.link("dev/1", subscribe((b"t", 1)), settled(), unsubscribe(b"t"), settled())
    world.link("dev/2", link_ended("dev/1"), unsubscribe(b"t"), settled())
    world.link("pub/1", accepted("dev/1"), publish(b"t", 1), publish(b"t", 2))


@scenario(faults=3)
def takeover_after_a_failed_save(world: World) -> None:
    world.link("dev/1", subscribe((b"t", 2)), settled())
    world.link("pub/1", script_done("dev/1"), publish(b"t", 2), publish(b"t", 1), publish(b"t", 2))
    world.link("dev/2", wait_step("delivered", lambda w: bool(_link(w, "dev/1").received)), drop())
    world.link("dev/3", link_ended("dev/1"))


@scenario(faults=1)
def kicked_while_busy(world: World) -> None:
    """Kick while connected, and checkpoints at any time."""
    world.link("dev/1", subscribe((b"t", 1)), subscribe((b"u", 2)), will=b"t")
    world.link("pub/1", accepted("dev/1"), publish(b"t", 1), publish(b"u", 2))
    dev = _link(world, "dev/1")
    world.event("dev/1 is kicked", lambda _: dev.accepted, lambda w: w.kick(dev))
    for n in range(2):
        world.event(f"checkpoint {n}", lambda _: True, lambda w: w.core._checkpoint())
    world.link("dev/2", link_ended("dev/1"))


@scenario(settings=Settings(session_expiry_interval_s=1), faults=1)
def expiry_beside_a_connect(world: World) -> None:
    world.forgets = True
    world.link("dev/1", subscribe((b"t", 1)), settled(), drop())
    world.link("dev/2", accepted("dev/1"), drop())
    world.event("a second passes", lambda _: True, lambda w: w.loop.pass_time(1.5))
    for n in range(2):
        world.event(f"expiry {n}", lambda _: True, lambda w: w.spawn(w.expire()))
    world.link("dev/3", link_ended("dev/1"), subscribe((b"u", 1)))


@scenario(faults=1)
def history_is_lost_under_a_session(world: World) -> None:
    """410 at CONNECT and after it, with subscription changes in flight."""
    world.forgets = True
    world.link("dev/1", subscribe((b"t", 1), (b"u", 1)), settled(), drop())
    world.link("pub/1", link_ended("dev/1"), publish(b"t", 1), publish(b"u", 1), settled())
    world.event(
        "history is pruned",
        lambda w: script_done("pub/1").ready(_link(w, "pub/1")),
        lambda w: w.spawn(w.prune()),
    )
    world.link(
        "dev/2", script_done("pub/1"), unsubscribe(b"t"), subscribe((b"v", 1)), pipelines=True
    )
    world.link("dev/3", script_done("pub/1"), droppable=True)


@scenario(slow=frozenset({"authenticate"}), settings=Settings(takeover_timeout_s=1.0))
def the_store_hangs(world: World) -> None:
    """Commits that hang longer than a CONNECT waits."""
    world.link("dev/1", subscribe((b"t", 1)), will=b"t")
    world.link("dev/2", subscribe((b"t", 2)), clean=True)
    world.link("dev/3", subscribe((b"u", 2)), will=b"t")
    world.link("pub/1", publish(b"t", 1), publish(b"t", 2))


@scenario(faults=1)
def qos2_both_ways_across_connections(world: World) -> None:
    world.link("dev/1", subscribe((b"t", 2)), publish(b"t", 2), publish(b"t", 2), droppable=True)
    world.link("dev/2", accepted("dev/1"), publish(b"t", 2), droppable=True)
    world.link("dev/3", link_ended("dev/1"), publish(b"t", 1))


@scenario(faults=1)
def somebody_else_s_client_id(world: World) -> None:
    """P14: another user connects with the client id of a session that has a will."""
    world.link("dev/1", subscribe((b"t", 1)), will=b"t", user=b"owner")
    world.link("dev/2", user=b"stranger", will=b"t")
    world.link("dev/3", user=b"stranger", clean=True)
    world.link("dev/4", link_ended("dev/2"), link_ended("dev/3"), user=b"owner")


@scenario(faults=1)
def clean_sessions_with_wills(world: World) -> None:
    world.link("dev/1", subscribe((b"t", 1)), will=b"t", clean=True)
    world.link("dev/2", subscribe((b"t", 2)), will=b"t", droppable=True)
    world.link("dev/3", accepted("dev/1"), will=b"t", clean=True, droppable=True)


@scenario()
def messages_while_subscriptions_change(world: World) -> None:
    """Messages are published while SUBSCRIBE and UNSUBSCRIBE are being committed."""
    world.link("pub/1", accepted("dev/1"), *(publish(t, 1) for t in (b"t", b"u", b"t", b"u")))
    world.link(
        "dev/1", subscribe((b"t", 1)), subscribe((b"u", 1)), unsubscribe(b"t"), subscribe((b"t", 2))
    )


@scenario(settings=Settings(max_inflight=1), faults=1)
def retained_messages_of_a_new_subscription(world: World) -> None:
    """A client reconnects and resubscribes amid retained messages, while newer messages arrive."""
    topics = (b"r/1", b"r/2", b"r/3", b"r/4")
    world.link(
        "old/1", *(publish(t, n % 3, retain=True) for n, t in enumerate(topics, 1)), settled()
    )
    world.link(
        "dev/1",
        script_done("old/1"),
        subscribe((b"r/+", 2)),
        settled(),
        droppable=True,
        claims_max=2,
    )
    world.link(
        "pub/1",
        accepted("dev/1"),
        publish(b"r/1", 1),
        publish(b"r/2", 1, retain=True),
        publish(b"r/4", 1),
    )
    delivered = wait_step("delivered", lambda w: bool(_link(w, "dev/1").received))
    world.link("dev/2", delivered, droppable=True, claims_max=2)
    world.link(
        "dev/3",
        link_ended("dev/1"),
        subscribe((b"r/#", 1)),
        settled(),
        droppable=True,
        claims_max=2,
    )


@scenario(settings=Settings(max_inflight=1), faults=1)
def a_retained_message_behind_a_backlog(world: World) -> None:
    """A client that was offline subscribes again, and is cut off."""
    world.link("dev/1", subscribe((b"t", 1)), settled(), drop())
    world.link("pub/1", link_ended("dev/1"), *(publish(b"t", 1, retain=True) for _ in range(3)))
    world.link("dev/2", script_done("pub/1"), subscribe((b"t", 2)), settled(), droppable=True)
    world.link("pub/2", accepted("dev/2"), publish(b"t", 1), publish(b"t", 1, retain=True))
    world.link("dev/3", link_ended("dev/2"), droppable=True)


# ------------------------------------------------------------------------------- MQTT 5


@scenario(faults=1, checks_acl=True, slow=frozenset({"may_publish_will"}))
def wills_with_a_delay_that_wait_for_a_plugin(world: World) -> None:
    delayed: dict[str, Any] = {"version": 5, "will_delay_s": 2}
    world.link("dev/1", drop(), will=b"will/1", **delayed)
    world.link("dev/2", link_ended("dev/1"), drop(), will=b"will/2", **delayed)
    _time_passes(world, 2.5)


@scenario(settings=Settings(max_inflight=1), faults=1)
def qos_0_for_an_offline_client(world: World) -> None:
    """QoS 0 and QoS 1 messages alternate while their subscriber leaves and returns."""
    world.link("other/1", subscribe((b"#", 1)), disconnect())
    world.link("dev/1", subscribe((b"t", 1)), droppable=True, claims_max=1)
    world.link(
        "pub/1",
        *(accepted("other/1"), script_done("dev/1")),
        *(publish(b"t", qos) for qos in (0, 1, 0, 1, 0, 1)),
    )
    world.link("pub/2", accepted("dev/2"), *(publish(b"t", qos) for qos in (0, 1, 0)))
    world.link("dev/2", link_ended("dev/1"), droppable=True, claims_max=1)
    world.link("dev/3", accepted("dev/2"), settled(), claims_max=1)


@scenario(settings=Settings(max_inflight=1), faults=1)
def messages_that_expire(world: World) -> None:
    """Messages expire while they wait for send quota, a commit or their subscriber."""
    world.link("dev/1", subscribe((b"t", 2)), settled(), droppable=True, version=5)
    world.link(
        "pub/1",
        script_done("dev/1"),
        *(publish(b"t", 1 + n % 2, expires_s=1 + n) for n in range(4)),
        publish(b"t", 1),
        version=5,
    )
    world.link(
        "dev/2", wait_step("delivered", lambda w: bool(_link(w, "dev/1").received)), version=5
    )
    _time_passes(world, 1.1)


def _time_passes(world: World, seconds: float) -> None:
    for n in range(2):
        world.event(f"time passes {n}", lambda _: True, lambda w: w.loop.pass_time(seconds))
        world.event(f"wills {n}", lambda _: True, lambda w: w.core.wills.publish_due())


# ------------------------------------------------------------------- shared subscriptions

JOBS: Final = b"$share/g/t"


def _four(qos: int) -> tuple[Step, ...]:
    return tuple(publish(b"t", qos) for _ in range(4))


@scenario(faults=1)
def a_group_whose_members_come_and_go(world: World) -> None:
    """Cuts and takeovers with deliveries of QoS 1 and 2 in flight, and a commit that fails."""
    world.link("one/1", subscribe((JOBS, 2)), settled(), droppable=True)
    world.link("two/1", subscribe((JOBS, 2)), settled(), droppable=True)
    world.link("pub/1", subscribed("one/1"), *(publish(b"t", 1 + n % 2) for n in range(5)))
    world.link("one/2", subscribed("one/1"))
    world.link("two/2", wait_step("delivered", lambda w: bool(_link(w, "two/1").received)), drop())


@scenario(faults=1)
def members_that_unsubscribe(world: World) -> None:
    """All members unsubscribe with messages in flight, and a client joins as the group ends."""
    delivered = wait_step("delivered", lambda w: bool(_link(w, "one/1").received))
    world.link("one/1", subscribe((JOBS, 2)), delivered, unsubscribe(JOBS), settled())
    world.link("pub/1", subscribed("one/1"), *_four(2), publish(b"t", 1))
    world.link("two/1", subscribed("one/1"), subscribe((JOBS, 1)), unsubscribe(JOBS), settled())
    world.link("three/1", subscribed("two/1"), subscribe((JOBS, 2)), settled(), droppable=True)


@scenario(faults=1)
def the_last_online_member_unsubscribes(world: World) -> None:
    """The last online member unsubscribes with messages in flight. Another member is offline."""
    world.link("two/1", subscribe((JOBS, 1)), settled(), disconnect())
    world.link("one/1", link_ended("two/1"), subscribe((JOBS, 2)), settled(), unsubscribe(JOBS))
    world.link("pub/1", subscribed("one/1"), *_four(2), publish(b"t", 1))


@scenario(faults=1)
def the_only_member_unsubscribes(world: World) -> None:
    """The group ends while messages arrive, and drops the messages that it has not sent."""
    world.link("one/1", subscribe((JOBS, 2)), settled(), unsubscribe(JOBS))
    world.link("pub/1", accepted("one/1"), *_four(2), publish(b"t", 1))


@scenario(faults=1)
def transient_members_beside_a_durable_one(world: World) -> None:
    """A group moves from memory to the history and back, as a durable member joins and leaves."""
    world.link("one/1", subscribe((JOBS, 2)), settled(), clean=True, droppable=True)
    world.link("two/1", subscribe((JOBS, 1)), settled(), clean=True, droppable=True)
    world.link("pub/1", subscribed("one/1"), *_four(2), *_four(1))
    world.link("dev/1", subscribed("two/1"), subscribe((JOBS, 2)), settled(), droppable=True)
    world.link("dev/2", link_ended("dev/1"), unsubscribe(JOBS), settled())


@scenario(faults=1)
def two_clients_create_one_group(world: World) -> None:
    """Two clients create a group at the same time, and one of them then makes a clean start."""
    world.link("one/1", subscribe((JOBS, 2)), settled(), droppable=True)
    world.link("two/1", subscribe((JOBS, 1)), settled(), droppable=True)
    world.link("pub/1", accepted("one/1"), *_four(1), *_four(2))
    world.link("one/2", accepted("one/1"), subscribe((JOBS, 2)), settled(), clean=True)
    world.link("two/2", link_ended("two/1"), unsubscribe(JOBS), subscribe((JOBS, 2)))


@scenario(checks_acl=True, slow=frozenset({"may_receive"}), faults=1)
def a_group_that_asks_topic_plugins(world: World) -> None:
    world.link("one/1", subscribe((JOBS, 2)), settled(), droppable=True)
    world.link("two/1", subscribe((JOBS, 1)), settled(), droppable=True)
    world.link("pub/1", subscribed("one/1"), *_four(2), publish(b"t", 1), publish(b"t", 0))
    world.link("one/2", link_ended("one/1"))


@scenario(faults=1)
def the_broker_stops_under_a_group(world: World) -> None:
    world.link("one/1", subscribe((JOBS, 2)), settled())
    world.link("two/1", subscribe((JOBS, 1)), settled(), clean=True)
    world.link("pub/1", subscribed("one/1"), *_four(2), *_four(1))
    world.event("the broker stops", lambda _: True, lambda w: w.stop())


# ------------------------------------------------- somebody who writes past the registry


@scenario()
def fenced_by_another_node(world: World) -> None:
    """Another node acquires the record, so the store must refuse the session's later writes."""
    world.outsiders = True
    world.link(
        "dev/1",
        subscribe((b"t", 1), (b"u", 2)),
        wait_step("delivered", lambda w: len(_link(w, "dev/1").received) > 1),
        subscribe((b"v", 1)),
        unsubscribe(b"t"),
        settled(),
        drop(),
        will=b"w",
    )
    world.link("pub/1", subscribed("dev/1"), publish(b"t", 1), publish(b"u", 2), publish(b"u", 2))
    dev = _link(world, "dev/1")
    world.event("another node takes dev", lambda _: dev.accepted, lambda w: w.intrude(b"dev"))
    world.event("checkpoint", lambda _: dev.accepted, lambda w: w.core._checkpoint())


@scenario()
def fenced_before_it_leaves(world: World) -> None:
    world.outsiders = True
    world.link("dev/1", subscribe((b"t", 1)), drop(), will=b"w")
    dev = _link(world, "dev/1")
    world.event("another node takes dev", lambda _: dev.accepted, lambda w: w.intrude(b"dev"))


@scenario()
def history_is_lost_under_a_fenced_session(world: World) -> None:
    """410 after CONNACK, when another node has the record already."""
    world.outsiders = world.forgets = True
    delivered = wait_step("delivered", lambda w: bool(_link(w, "dev/1").received))
    world.link("dev/1", subscribe((b"t", 1)), settled(), delivered, drop())
    world.link("pub/1", subscribed("dev/1"), publish(b"t", 1), publish(b"t", 1))
    world.link("dev/2", link_ended("dev/1"))
    dev = _link(world, "dev/2")
    world.event("history is pruned", lambda _: dev.arrived > 0, lambda w: w.spawn(w.prune()))
    world.event("another node takes dev", lambda _: dev.arrived > 0, lambda w: w.intrude(b"dev"))


@scenario()
def claims_are_reaped(world: World) -> None:
    """Another writer settles a session's claims, so the session's own updates are refused."""
    world.outsiders = True
    world.link("dev/1", subscribe((b"t", 1)))
    world.link("pub/1", subscribed("dev/1"), publish(b"t", 1), publish(b"t", 1))
    dev = _link(world, "dev/1")
    world.event("the claims are reaped", lambda _: len(dev.received) > 1, lambda w: w.reap(dev))


@scenario(checks_acl=True, slow=frozenset({"may_receive", "may_publish"}), faults=1)
def slow_topic_plugins(world: World) -> None:
    world.link("dev/1", subscribe((b"t", 1)), settled(), droppable=True)
    world.link("pub/1", script_done("dev/1"), publish(b"t", 1), publish(b"t", 2), publish(b"t", 0))
    world.link("dev/2", link_ended("dev/1"), unsubscribe(b"u"), publish(b"t", 1))


@scenario(checks_acl=True, slow=frozenset({"may_receive", "may_subscribe"}), faults=1)
def slow_topic_plugins_before_each_delivery(world: World) -> None:
    """Connections end while deliveries wait for a topic plugin.

    A waiting delivery must count as unsent. A delivery of an earlier connection may be acknowledged
    while the plugin checks it again.
    """
    world.link("dev/1", subscribe((b"t", 2)), settled(), droppable=True)
    world.link(
        "pub/1", script_done("dev/1"), *[publish(b"t", 2) for _ in range(3)], publish(b"t", 1)
    )
    world.link("dev/2", link_ended("dev/1"), settled(), droppable=True)
    world.link("dev/3", link_ended("dev/2"))


@scenario(faults=1)
def the_broker_stops(world: World) -> None:
    world.link("dev/1", subscribe((b"t", 1)), publish(b"t", 1), will=b"t")
    world.link("dev/2", subscribe((b"t", 2)), publish(b"t", 2), clean=True)
    world.event("the broker stops", lambda _: True, lambda w: w.stop())


# ------------------------------------------------------------- nodes that share a log


def cluster(*names: str, faults: int = 0) -> Callable[[Callable[[Cluster], None]], Scenario]:
    """Make a scenario of a function that says what happens to nodes."""

    def decorate(set_up: Callable[[Cluster], None]) -> Scenario:
        def make(chooser: Chooser) -> Cluster:
            found = Cluster(chooser, *names, faults=faults)
            set_up(found)
            return found

        name = set_up.__name__
        SCENARIOS[name] = Scenario(name, make)
        return SCENARIOS[name]

    return decorate


@cluster("one", "two", faults=2)
def an_owner_whose_heartbeats_are_lost(nodes: Cluster) -> None:
    """The owner's heartbeats are lost, and it keeps writing while another node takes over."""
    one = nodes.nodes[0]
    nodes.event("one is not heard any more", lambda: True, lambda: setattr(one, "is_heard", False))


@cluster("one", "two", faults=2)
def an_owner_that_dies(nodes: Cluster) -> None:
    """The owner dies at any step."""
    one = nodes.nodes[0]
    nodes.event("one dies", lambda: True, lambda: setattr(one, "is_dead", True))


@cluster("one", "two", "three")
def the_log_loses_a_record(nodes: Cluster) -> None:
    """The log loses a committed record that only one of two standbys has applied."""
    one, two, three = nodes.nodes

    def may_lose() -> bool:
        return (
            two.replica.follower.at.sequence
            < three.replica.follower.at.sequence
            == len(nodes.records)
        )

    def lose() -> None:
        nodes.lost.append(nodes.records.pop())
        one.is_dead = True

    nodes.event("one dies, and the log loses its last record", may_lose, lose)


# ---------------------------------------------------------------- order, and passing denials


@scenario(settings=Settings(max_inflight=1))
def order_across_qos(world: World) -> None:
    """Messages keep their order across QoS levels, for a live, lagging or resuming session."""
    world.is_ordered = True
    world.link("dev/1", subscribe((b"t", 2)), settled(), droppable=True, claims_max=2)
    messages = (publish(b"t", qos) for qos in (1, 0, 2, 1, 0, 1, 0))
    world.link("pub/1", subscribed("dev/1"), *messages, clean=True)
    world.link("dev/2", link_ended("dev/1"), droppable=True, claims_max=2)


@scenario(settings=Settings(max_inflight=1, max_queued_bytes=400))
def queued_qos_0_overtakes_and_the_connection_ends(world: World) -> None:
    """The cursor moves back over a QoS 0 message that was sent, which must not be sent again."""
    world.link("dev/1", subscribe((b"t", 1), (b"u", 0)), settled(), drop())
    backlog = (publish(b"t", qos) for qos in (1, 1, 0, 1, 1, 1))
    world.link("pub/1", link_ended("dev/1"), *backlog, settled())
    world.link("dev/2", script_done("pub/1"), publish(b"u", 0), disconnect(), claims_max=3)


@scenario(settings=Settings(max_inflight=1))
def a_retained_message_in_the_middle_of_a_backlog(world: World) -> None:
    """One read has entries from before and from after the SUBSCRIBE."""
    world.link("dev/1", subscribe((b"t", 1)), settled(), drop())
    backlog = (publish(b"t", 1, retain=True) for _ in range(5))
    world.link("pub/1", link_ended("dev/1"), *backlog, settled())
    world.link("dev/2", script_done("pub/1"), subscribe((b"t", 1)), publish(b"t", 1), claims_max=4)


@scenario(checks_acl=True, slow=frozenset({"may_receive", "may_subscribe"}), faults=1)
def outages_of_the_access_server(world: World) -> None:
    """Two subscriptions are denied and allowed again at any moments, beside a takeover."""
    world.link("dev/1", subscribe((b"t", 2), (b"u", 2)), settled(), claims_max=3)
    world.link("pub/1", subscribed("dev/1"), *(publish(t, 2) for t in (b"t", b"u") * 3))
    world.link("dev/2", script_done("pub/1"), subscribe((b"t", 2)), droppable=True)
    world.outage(b"t")
    world.outage(b"u")


@scenario(checks_acl=True, slow=frozenset({"may_receive", "may_subscribe"}), faults=1)
def an_outage_under_a_group(world: World) -> None:
    world.link("a/1", subscribe((b"$share/g/t", 2)), settled(), droppable=True)
    world.link("b/1", subscribe((b"$share/g/t", 2)), settled())
    world.link("pub/1", subscribed("a/1"), *(publish(b"t", qos) for qos in (2, 1, 2, 1)))
    world.link("a/2", script_done("pub/1"))
    world.outage(b"t")
