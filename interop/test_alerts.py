"""When each alert fires: in time for a lasting fault, and never long after a short fault.

A series is a function of the minutes since the fault began, and of the fault's duration. Many
metrics stay up after their cause has ended, and these series do so too.
"""

from itertools import accumulate
from math import inf
from random import Random
from typing import NamedTuple

import pytest

from broker_ext.handlers.dead_letters import BURST_MS
from broker_ext.handlers.monitor import LOOP_MS
from broker_ext.listeners.acceptor import SHORTAGE_S
from broker_ext.metrics.problem_tables import RECENT_MS
from broker_ext.metrics.problems import GAP_MS, SINGLE_FAILURE_MS
from interop.support.prometheus import check_firing, shipped_rules

pytestmark = pytest.mark.campaign

MINUTE_MS = 60_000
HEALTHY, END = 120, 100
"""The minutes before the fault begins, and the minutes that follow."""


def gauge(bad=1, good=0, *, stays_ms=0):
    """A gauge that is bad during the fault, and for ``stays_ms`` more."""
    return lambda minute, lasts: bad if 0 <= minute < lasts + stays_ms / MINUTE_MS else good


def counter(per_minute):
    """A value that grows during the fault."""
    return lambda minute, lasts: per_minute * max(min(minute + 1, lasts), 0)


def backlog(per_minute, *, stays_ms=0):
    """A value that grows during the fault, and returns to 0."""
    grown, is_up = counter(per_minute), gauge(stays_ms=stays_ms)
    return lambda minute, lasts: grown(minute, lasts) * is_up(minute, lasts)


def always(value):
    return gauge(value, value)


def problem(kind, stays_ms=0):
    return {f'client_problems{{kind="{kind}"}}': gauge(stays_ms=stays_ms)}


def history(size):
    return {"history_bytes": size, "history_max_bytes": always(1000)}


class Fault(NamedTuple):
    """A cause of an alert.

    due: the minute in which a lasting fault raises the alert.
    short: the minutes of a short fault.
    reported: the first and the last minute of the short fault's alert, if that fault does harm.
    """

    alert: str
    series: dict
    due: int
    short: int = 1
    reported: tuple = ()


DOWN = gauge(0, 1)
RECONNECTS = gauge(0, 1, stays_ms=MINUTE_MS)
"""A sink or a bridge pauses for up to a minute between its attempts."""
TAKEOVERS = problem("takeovers", RECENT_MS)
HANDLED = {"handler_handled_total": lambda minute, _: 10 * (HEALTHY + minute)}
REJECTING = problem("handler_rejects", BURST_MS)
TEN_MINUTES = 0, 9

FAULTS = [
    Fault("BrokerDown", {'up{job="amqtt-durable"}': DOWN}, 1),
    Fault("HealthCheckWarns", {'health_check{check="disk"}': gauge()}, 5),
    Fault(
        "HealthCheckWarns",
        {'health_check{check="logins"}': gauge(1, None, stays_ms=SINGLE_FAILURE_MS)},
        5,
    ),
    # the warning outlasts the refusals only if the fleet stays close to the limit on open files
    Fault(
        "HealthCheckWarns",
        {'health_check{check="listeners"}': gauge(stays_ms=SHORTAGE_S * 1000)},
        5,
    ),
    Fault("StoreDoesNotWrite", {"store_writes": DOWN}, 1),
    Fault("CommitHangs", {"store_commit_running_seconds": backlog(60)}, 1),
    Fault("WitnessFailing", {"witness_failing": gauge()}, 5),
    Fault("HistoryFullSoon", history(counter(150)), 14),
    Fault("HistoryFullSoon", history(backlog(200, stays_ms=3 * MINUTE_MS)), 13, short=3),
    Fault("BacklogNearLimit", {"session_limit_ratio": gauge(0.9)}, 1),
    Fault("SinkDown", {"sink_up": RECONNECTS}, 5),
    Fault("BridgeDown", {"bridge_up": RECONNECTS}, 5),
    Fault("SinkDown", {"sink_up": DOWN, "sink_recent_failures": gauge(10)}, 5),
    Fault("BridgeDown", {"bridge_up": DOWN, "bridge_recent_failures": gauge(10)}, 5),
    Fault("MessagesWithheld", problem("withheld"), 5),
    Fault("FilterMatchesNothing", problem("filter_unmatched"), 5),
    Fault("ClientsDoNotWork", problem("locked_out", RECENT_MS), 20, short=4),
    Fault("ClientsDoNotWork", problem("hangs_up", RECENT_MS), 20, short=4),
    Fault("ClientsDoNotWork", problem("no_acks"), 20),
    Fault("ClientsDoNotWork", TAKEOVERS | {"takeovers_total": counter(30)}, 20, short=14),
    # other devices take over their own connections all day
    Fault("ClientsDoNotWork", TAKEOVERS | {"takeovers_total": lambda at, _: HEALTHY + at}, 20),
    # the next CONNECT ends tls_fails, and the reload ends fleet_denied
    Fault("FleetIsShutOut", problem("tls_fails", MINUTE_MS), 3),
    Fault("FleetIsShutOut", problem("fleet_denied"), 3),
    Fault("AclDeniesBacklog", problem("acl_backlog"), 2),
    Fault("LoginsAreQueued", problem("login_queue", RECENT_MS), 45, short=25),
    Fault("HandlerStalled", {'handler_state{state="waiting"}': gauge()}, 6, short=4),
    Fault("HandlerLags", {"handler_lag_seconds": backlog(60, stays_ms=MINUTE_MS)}, 12, short=5),
    # the fourth retry follows the third after ten minutes
    Fault(
        "HandlerRetriesGrow",
        HANDLED | {"handler_retrying_messages": backlog(100, stays_ms=10 * MINUTE_MS)},
        15,
        short=4,
    ),
    Fault("HandlerLoops", problem("handler_loops", LOOP_MS), 5),
    Fault("HandlerBlocks", problem("handler_blocks", RECENT_MS), 20, short=4),
    Fault("HandlerMissesMessages", problem("not_opened"), 5),
    Fault("ProgramAbsent", problem("program_absent"), 2),
    Fault("ProgramOutdated", problem("old_version"), 10),
    Fault("ClusterHasNoOwner", {"node_owns": DOWN}, 1),
    Fault(
        "ClusterHasNoStandby",
        {'node_behind{node="a"}': always(0), 'node_behind{node="b"}': gauge(None)},
        5,
    ),
    Fault("NodeFallsBehind", {"node_behind": backlog(5000, stays_ms=MINUTE_MS)}, 5),
    Fault("LogServerBehind", {"log_server_current": DOWN}, 5),
    Fault("ShardDown", {"shard_up": DOWN}, 1),
    Fault("ShardLags", {"shard_lag_seconds": backlog(60), "shard_up": always(1)}, 5),
    Fault("SharedLogDoesNotWrite", {"shared_log_writes": DOWN}, 1),
    Fault(
        "SharedLogHalfFull", {"shared_log_bytes": gauge(6), "shared_log_max_bytes": always(10)}, 1
    ),
    # These alerts begin while the fault lasts.
    Fault("CertificateNeedsRenewal", {"tls_renewal_due": gauge()}, 0, reported=(0, 0)),
    Fault(
        "CertificateExpired", {"tls_expiry_timestamp_seconds": gauge(0, 1e9)}, 0, reported=(0, 0)
    ),
    Fault(
        "ParkedMessagesExpireSoon",
        {"parked_left_seconds": gauge(1000, 500_000)},
        0,
        reported=(0, 0),
    ),
    Fault("SessionsLostMessages", {"resets_total": counter(1)}, 0, reported=TEN_MINUTES),
    Fault(
        "MessagesDropped", {'dropped_total{reason="damaged"}': counter(1)}, 0, reported=TEN_MINUTES
    ),
    Fault("BridgeLostMessages", {"bridge_dead_total": counter(1)}, 0, reported=TEN_MINUTES),
    Fault("DeadLetters", {"sink_dead_total": counter(1)}, 0, reported=TEN_MINUTES),
    Fault("ProcessWasReplaced", {"process_restarts_total": counter(1)}, 0, reported=TEN_MINUTES),
    Fault("ProcessKeepsCrashing", problem("crashes", RECENT_MS), 0, reported=(0, 20)),
    Fault("DelayedMessagesExpired", problem("delayed_expired", GAP_MS), 0, reported=(0, END)),
    Fault("CommandsBlocked", problem("commands_blocked", RECENT_MS), 5, reported=(5, 15)),
    Fault("CommandsGivenUp", problem("commands_restored", GAP_MS), 0, reported=(0, END)),
    # The messages of these faults still need a replay.
    Fault("HandlerMissesMessages", problem("handler_gap", GAP_MS), 5, reported=(5, END)),
    Fault(
        "HandlerDeadLetters",
        HANDLED | REJECTING | {"handler_dead_total": counter(200)},
        5,
        reported=(5, END),
    ),
]


def case(series, lasts, period):
    """Return a case for ``check_firing``, in which the fault lasts for some minutes."""
    samples = {}
    for name, value in series.items():
        prefix = "" if name.startswith("up{") else "amqtt_durable_"
        samples[prefix + name] = [value(minute, lasts) for minute in range(-HEALTHY, END + 1)]
    return samples, [HEALTHY + minute for minute in period]


def test_no_rule_is_left_out():
    """test_silent_fleet.py has the rule that needs a week."""
    assert {fault.alert for fault in FAULTS} | {"FleetIsSilent"} == shipped_rules().keys()


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.alert)
def test_a_lasting_fault_fires_in_time_and_a_short_fault_does_not_fire_later(fault, tmp_path):
    lasting = case(fault.series, inf, (fault.due, END))
    short = case(fault.series, fault.short, fault.reported)
    check_firing(tmp_path, fault.alert, [lasting, short], minutes=HEALTHY + END)


@pytest.mark.parametrize(("interval", "due"), [(1, 44), (15, 38), (60, 75)])
def test_a_fleet_that_fills_the_history_in_bursts_raises_the_alert(interval, due, tmp_path):
    def size(minute, _):
        return max(minute // interval + 1, 0) * interval * 4

    cases = [case(history(size), inf, (due, END))]
    check_firing(tmp_path, "HistoryFullSoon", cases, minutes=HEALTHY + END)


@pytest.mark.parametrize("per_minute", [20, 3000])
def test_no_rule_fires_for_a_busy_receiver_that_rejects_a_random_tenth(per_minute, tmp_path):
    """At worst, each scrape meets a run of failures, and a burst is reported all the time."""
    chance, minutes = Random(per_minute), range(HEALTHY + END + 1)  # noqa: S311
    dead = list(accumulate(chance.binomialvariate(per_minute, 0.1) for _ in minutes))
    done = [per_minute * (minute + 1) - dead[minute] for minute in minutes]
    series = {
        **dict.fromkeys(["sink_dead_total", "bridge_dead_total", "handler_dead_total"], dead),
        **dict.fromkeys(["sink_done_total", "bridge_sent_total", "handler_handled_total"], done),
        **dict.fromkeys(["sink_up", "bridge_up", "bridge_received_total"], [0] * len(dead)),
        **dict.fromkeys(["sink_recent_failures", "bridge_recent_failures"], [5] * len(dead)),
        'client_problems{kind="handler_rejects"}': [1] * len(dead),
        "handler_retrying_messages": dead,
    }
    samples = {f"amqtt_durable_{name}": values for name, values in series.items()}
    for alert, rule in shipped_rules().items():
        if any(name.partition("{")[0] in rule["expr"] for name in samples):
            check_firing(tmp_path, alert, [(samples, [])], minutes=HEALTHY + END)
