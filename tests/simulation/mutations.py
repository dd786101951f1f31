"""Faults that the broker has had, put back from outside. The simulation has to find each of them.

``plans/mutations`` has a short plan for each. If a change of the broker makes a plan miss its
fault, `python -m tests.simulation --find NAME` searches random seeds for another.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from broker_ext.admin.users import UserFiles
from broker_ext.bridges import bridge, subscribing
from broker_ext.bridges.downloads import Downloads
from broker_ext.bridges.fetching import Fetcher
from broker_ext.bridges.packet_ids import IdRelease
from broker_ext.bridges.reading import PacketReader
from broker_ext.bridges.receiving import BridgeReceiver
from broker_ext.bridges.remote_values import RemoteValues
from broker_ext.bridges.retained import MirroredRetained
from broker_ext.bridges.sending import BridgeSender
from broker_ext.bridges.session import BridgeSession
from broker_ext.bridges.suspects import Suspects
from broker_ext.client.journal import CommandJournal
from broker_ext.connections import subscribe
from broker_ext.connections.connection import Connection
from broker_ext.connections.throttle import Throttle
from broker_ext.delivery.ledger import InFlightMessage
from broker_ext.events.fates import Fates
from broker_ext.events.reports import Reports, Room
from broker_ext.history.cursor import Cursor
from broker_ext.retention import history_limit, skipping
from broker_ext.retention.compaction import Compaction
from broker_ext.retention.history_limit import HistoryLimit
from broker_ext.retention.report_pace import ReportPace
from broker_ext.retention.session_limits import SessionLimits
from broker_ext.routing.retained import RetainedStore
from broker_ext.routing.router import Router
from broker_ext.routing.rules import Newest, Rules
from broker_ext.sessions import connack, subscriptions
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.groups import Group
from broker_ext.sessions.groups.turns import Turns
from broker_ext.sessions.publisher import Publisher
from broker_ext.sessions.sender import Sender
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.sessions.subscriptions import Subscriptions
from broker_ext.sessions.wills import Wills
from broker_ext.shards import backups, seats
from broker_ext.shards.ahead import LookAhead
from broker_ext.shards.delivery import LogDelivery
from broker_ext.shards.giving_up import AbsentShards
from broker_ext.shards.membership import LogMembership
from broker_ext.shards.pacing import CatchUpPace
from broker_ext.shards.polls import Polls
from broker_ext.shards.receipt_room import ReceiptRoom
from broker_ext.shards.shard import Shard
from broker_ext.shards.splitting import directories
from broker_ext.sinks.sink import Sink
from broker_ext.sinks.sinks import Sinks
from storage.api import LostBacklog
from storage.commit.committer import Committer
from storage.commit.deletions import Deletions
from storage.engine.backlogs import BacklogCount, Tally
from storage.engine.compaction import _Pruning
from storage.engine.filter_state import FilterLoss, FilterState
from storage.engine.removal import Removal
from storage.engine.stale import DeletionReports
from storage.log.replica import ReplicatedStore
from tests.exploration.mutations import source, together


class Mutation(NamedTuple):
    """patch: takes a ``pytest.MonkeyPatch``.

    rules: one of them has to be broken.
    having: only seeds with these features are searched.
    """

    patch: Callable
    rules: str
    having: str = ""
    kind: str = "single"


def replaced(owner, name, value):
    return lambda monkeypatch: monkeypatch.setattr(owner, name, value)


async def _nothing(*_):
    """Wait for nothing."""


async def _ample_room(_):
    return Room(1 << 40, 1 << 40)


async def _skip_if_it_runs(consumers, losses, counted, *more):
    runs = any(one.consumer_id == counted.consumer_id for one in consumers.others())
    return runs and await skipping.skip(consumers, losses, counted, *more)


MUTATIONS = {
    # ------------------------------------------------------------------------------------ limits
    "delayed-wills-are-never-uncounted": Mutation(
        source(Wills, "_delete", "self._count(will, -1)", "pass"),
        "needless-refusal",
        "wills,refusals",
    ),
    "bytes-of-a-backlog-have-no-limit": Mutation(
        source(SessionLimits, "_exceeded", '"max_held_bytes" if', '"" if'),
        "beyond-limit",
        "max_held",
    ),
    "deleted-retained-message-keeps-its-room": Mutation(
        source(RetainedStore, "_drop", "self.bytes -= old.size", "pass"),
        "needless-refusal lost-retained",
        "retained",
    ),
    "dead-letters-have-no-limit": Mutation(
        replaced(Sinks, "_trim", _nothing), "beyond-limit", "attempts"
    ),
    "dead-letters-are-deleted-below-their-limit": Mutation(
        source(Sinks, "_trim", "= settings.max_dead_letters,", "= settings.max_dead_letters // 2,"),
        "no-dead-letter",
        "attempts,receipts",
    ),
    "subscribing-again-counts-for-the-limit": Mutation(
        source(subscribe, "_grants", "if not (code or existed):", "if not code:"),
        "needless-refusal",
        "refusals",
    ),
    "filters-of-one-subscribe-pass-the-limit": Mutation(
        source(subscribe, "_grants", "len(existing) + len(added)", "len(existing)"),
        "beyond-limit",
        "refusals",
    ),
    "topic-leaves-its-member": Mutation(
        replaced(Turns, "keep_topic", lambda *_: None), "wrong-member", "groups"
    ),
    "members-take-turns-whatever-their-send-quota": Mutation(
        source(Turns, "_with_most_quota", "quota > most and", "not most and"),
        "wrong-member",
        "groups",
    ),
    "early-packet-confirms-a-reset": Mutation(
        together(
            source(
                connack.ConnackWatch,
                "_shows_reading",
                "return False\n    return",
                "return True\n    return",
            ),
            source(connack.ConnackWatch, "observe", "not are_early and ", ""),
        ),
        "false-session-present lost",
        "haste",
    ),
    # ---------------------------------------------------------------------------------- backlogs
    "cursor-passes-what-has-no-room": Mutation(
        source(Cursor, "fall_behind", "entry.offset - 1", "entry.offset"), "lost"
    ),
    "read-that-begins-in-a-pause-skips-a-new-filter": Mutation(
        source(Cursor, "_read", "read_under = ", "changes = self._changes; read_under = "),
        "no-receipt",
        "receipts",
    ),
    "delivered-qos-0-is-counted-as-expired": Mutation(
        source(Subscriber, "saved", "self._save_as_sent()", "pass"), "wrong-counter", "qos0"
    ),
    "kill-drops-unsent-qos-0": Mutation(
        source(Subscriber, "take", "announce_qos0(entry.offset)", "announce_qos0(MAX_OFFSET)"),
        "lost",
        "kills,qos0",
    ),
    "live-qos-0-is-not-announced": Mutation(
        replaced(Subscriber, "_announce_live_qos0", lambda _: None), "twice", "kills,qos0"
    ),
    "cursor-stays-when-unsent-go-back": Mutation(
        source(Subscriber, "rewind", "if offset is not None:", "if False:"), "lost"
    ),
    "group-passes-what-has-no-room": Mutation(
        source(Cursor, "_offer", "self._at = entry.offset - 1", "self._at = entry.offset"),
        "lost",
        "groups",
    ),
    "group-forgets-the-unacknowledged": Mutation(
        source(Group, "return_delivery", "self.unassigned.put(inflight)", "self.settle(inflight)"),
        "lost unfinished not-drained",
        "groups",
    ),
    "latest-supersedes-itself": Mutation(
        source(Newest, "supersedes", "> entry.offset", ">= entry.offset"), "lost", "rules"
    ),
    "every-topic-keeps-the-latest": Mutation(
        source(Rules, "keeps_latest", " and self.newest.applies(topic)", ""), "lost", "rules"
    ),
    "reset-is-told-once": Mutation(
        source(Registry, "_durable", "reset=True", "reset=False"), "lost"
    ),
    # ------------------------------------------------------------------------------------ limits
    "removed-webhook-cannot-skip": Mutation(
        replaced(history_limit, "skip", _skip_if_it_runs),
        "needless-reset wrong-count",
        "max_history,webhook,stops",
    ),
    "resets-go-on-when-the-history-fits": Mutation(
        source(HistoryLimit, "_take_until_it_fits", "excess -= _may_free(owed, option)", "pass"),
        "needless-reset wrong-count",
        "max_history",
    ),
    "own-messages-stay-under-no-local": Mutation(
        replaced(FilterState, "own_entries", lambda *_: None),
        "needless-reset wrong-count",
        "max_history,no_local",
    ),
    "max-age-resets-for-own-messages": Mutation(
        together(
            replaced(FilterState, "own_entries", lambda *_: None),
            replaced(FilterLoss, "of", lambda loss, *_: loss.last),
        ),
        "needless-reset wrong-count",
        "max_age,no_local",
    ),
    "publishers-hear-of-their-expiry-for-ever": Mutation(
        replaced(connack, "PUBLISHER_CONNACKS", 200), "reset-for-ever", "session_expiry"
    ),
    "keep-latest-leaves-out-qos-0": Mutation(
        together(
            source(Router, "_publish_qos0", "kept.flags | LATEST", "kept.flags"),
            source(Newest, "supersedes", "else self._qos0", "else _Offsets()"),
        ),
        "superseded",
        "rules,qos0",
    ),
    "full-queue-drops-the-older-value-and-the-newer": Mutation(
        source(
            Subscriber,
            "_queue",
            "elif is_full:",
            "if queued_bytes >= settings.max_queued_bytes or (is_full and not older):",
        ),
        "false-receipt",
        "rules,queues,clean_sessions,receipts",
    ),
    "latest-with-qos-0-is-dropped-at-a-full-socket": Mutation(
        replaced(Sender, "_makes_room_as_latest", lambda *_: False), "lost", "rules,qos0"
    ),
    "receipts-do-not-wait-for-their-reader": Mutation(
        replaced(ReportPace, "room", _ample_room), "needless-reset wrong-count", "max_held,receipts"
    ),
    "max-age-resets-for-a-superseded-message": Mutation(
        replaced(_Pruning, "_index_all", lambda _: False),
        "needless-reset false-receipt",
        "max_age,rules",
    ),
    "webhook-at-max-age-skips-its-young-messages": Mutation(
        source(Sink, "lost", "return True", "self.cursor.skip_to_end(); return False"),
        "lost",
        "max_age,webhook",
    ),
    "deleted-message-comes-from-memory": Mutation(
        replaced(Deletions, "note", lambda *_: None),
        "false-receipt receipt-twice",
        "receipts,skip,max_age",
    ),
    "reader-keeps-a-filter-after-a-change-to-qos-0": Mutation(
        source(Subscriptions, "finish_downgrades", "with subscriber.paused():", "if True:"),
        "needless-reset",
        "slow_clients,qos0",
    ),
    # ---------------------------------------------------------------------- receipts and events
    "acknowledgement-overtakes-a-report": Mutation(
        replaced(DeletionReports, "_left_to", lambda *_: set()),
        "receipt-twice",
        "receipts,max_age,slow_clients",
    ),
    "limit-overlooks-a-delivery-without-subscription": Mutation(
        replaced(DeletionReports, "_in_flight_online", {}),
        "no-receipt",
        "receipts,max_age,slow_clients",
    ),
    "subscribe-that-is-cut-off-has-no-receipt": Mutation(
        together(
            source(
                Subscriptions,
                "_put_in_force",
                "op = Subscribe(",
                "await asyncio.sleep(0.005); op = Subscribe(",  # as long as a group takes
            ),
            replaced(Subscriptions, "_logged_in_vain", lambda *_: None),
        ),
        "no-receipt",
        "receipts",
    ),
    "receipts-precede-their-reset": Mutation(
        source(
            Reports,
            "start",
            "for key in REPORTS",
            "self._is_running = True; self._start(); await self.published()\n"
            "    for key in REPORTS",
        ),
        "receipt-before-event",
        "events,receipts,kills,operators",
    ),
    "unsubscribe-forgets-unsent-claims": Mutation(
        together(
            source(Subscriptions, "_unsubscribe", "self._subscriber.give_back()", "pass"),
            source(Subscriber, "__init__", "self.window.ahead = 0", "pass"),
        ),
        "no-receipt",
        "receipts,slow_clients",
    ),
    "job-from-memory-has-no-receipt": Mutation(
        source(Fates, "prepare", "== RETAINED_COPY", "!= 0"),
        "no-receipt",
        "receipts,groups,clean_sessions",
    ),
    "job-with-qos-0-has-no-receipt": Mutation(
        together(
            source(Group, "_attach", "qos = QOS if", "qos = QOS if True or"),
            source(Group, "assign", " or self.fates.has_receipt(entry)", ""),
        ),
        "no-receipt",
        "receipts,groups,qos0",
    ),
    "command-after-a-change-to-qos-0-has-no-receipt": Mutation(
        source(
            Fates, "sent_with_qos0", "if self.receipts", "if name[:1] == b'$' and self.receipts"
        ),
        "no-receipt",
        "receipts,slow_clients,qos0",
    ),
    "change-to-qos-0-keeps-no-backlog": Mutation(
        replaced(subscriptions, "downgraded", lambda wanted, *_: wanted),
        "lost twice needless-reset",
        "slow_clients,qos0",
    ),
    "change-to-qos-0-sends-a-message-twice": Mutation(
        source(
            Subscriber,
            "offer",
            "if not self.cursor.live:",
            "if not self.cursor.live and (not self.downgraded or not self.deliver(entry, 0)):",
        ),
        "twice",
        "slow_clients,qos0",
    ),
    "receipt-of-an-expiry-waits-for-retain-for": Mutation(
        replaced(DeletionReports, "watch", lambda *_, **__: None),
        "late-receipt",
        "receipts,retain_for,expiry",
    ),
    "stale-message-is-ended-twice": Mutation(
        replaced(DeletionReports, "_is_ended", lambda *_: False),
        "receipt-twice",
        "receipts,retain_for,expiry",
    ),
    "returned-job-counts-as-never-sent": Mutation(
        replaced(InFlightMessage, "may_be_sent", property(lambda one: one.sent or one.dup)),
        "false-receipt",
        "receipts,groups,expiry",
    ),
    "stop-is-reported-as-a-crash": Mutation(
        replaced(Registry, "settle", _nothing), "false-crash", "events,stops"
    ),
    "connect-without-connack-deletes-a-will": Mutation(
        source(Registry, "_undo", "if deleted_wills:", "if False:"), "no-will", "events,wills"
    ),
    "claims-ahead-count-as-sent": Mutation(
        source(Subscriber, "__init__", "self.window.ahead = 0", "pass"),
        "expired",
        "slow_clients,expiry,kills",
    ),
    # ---------------------------------------------------------------------------------- accounts
    "reader-counts-what-compaction-has-counted": Mutation(
        together(
            source(Compaction, "_count", "if outcome.expired or outcome.superseded:", "if False:"),
            replaced(Fates, "passed_stale", Fates.passed_over),
        ),
        "wrong-counter",
        "expiry",
    ),
    "acknowledged-message-is-traced-as-lost": Mutation(
        replaced(LostBacklog, "had_ended", lambda *_: False),
        "false-trace",
        "receipts,slow_clients",
    ),
    # ---------------------------------------------------------------------- access and backends
    "token-never-expires": Mutation(
        replaced(Connection, "_token_due_s", lambda *_: inf), "still-connected", "logins"
    ),
    "deleted-user-stays-connected": Mutation(
        source(UserFiles, "__init__", "= disconnect", "= lambda _: None"),
        "still-connected",
        "logins",
    ),
    "burst-passes-the-rate-limit": Mutation(
        replaced(Throttle, "admits", lambda *_: True), "beyond-rate", "rate_limit"
    ),
    "commander-takes-any-receipt": Mutation(
        source(CommandJournal, "receipt", "(command_id, device)", "(command_id, None)"),
        "false-outcome",
        "commander,events,receipts",
    ),
    # ------------------------------------------------------------------------------------ crowds
    "count-takes-one-turn": Mutation(
        together(
            source(Tally, "take", "turn.effort -= effort", "pass"),
            source(BacklogCount, "take", "turn.effort > 0 and ", ""),
        ),
        "long-turn",
        kind="crowd",
    ),
    "expiry-looks-at-all-subscribers-at-once": Mutation(
        source(DeletionReports, "_take", "max(DEBTS_MAX - len(self._debts), 0)", "1 << 30"),
        "long-turn",
        kind="crowd",
    ),
    "compaction-polls-deliveries": Mutation(
        source(
            _Pruning, "_unpin", "if pins.loose:", "if list(CompactionTask.PINNED.scan(self._txn)):"
        ),
        "busy-when-idle",
        kind="crowd",
    ),
    # ----------------------------------------------------------------------------------- bridges
    "old-packet-ids-hide-new-messages": Mutation(
        replaced(IdRelease, "send", lambda _: None), "lost", "renames", "bridge"
    ),
    "hang-up-at-a-message-blocks-the-bridge": Mutation(
        source(Suspects, "failed", "if suspect.strikes >= (", "if False and ("),
        "blocked",
        "odd,foreign",
        "bridge",
    ),
    "invalid-inbound-message-blocks-the-bridge": Mutation(
        source(PacketReader, "_read", "if first >> 4 != kinds.PUBLISH:", "if True:"),
        "blocked",
        "odd,foreign",
        "bridge",
    ),
    "large-inbound-message-blocks-the-bridge": Mutation(
        source(PacketReader, "_next", "if not is_publish:", "if True:"), "blocked", "odd", "bridge"
    ),
    "refused-subscription-stays-refused": Mutation(
        replaced(Fetcher, "_retry_refused", _nothing), "lost", "inbound,foreign", "bridge"
    ),
    "connect-of-a-bridge-does-not-adapt": Mutation(
        replaced(bridge, "adapted", lambda *_: None), "blocked", "foreign", "bridge"
    ),
    "overlapping-patterns-bring-copies": Mutation(
        replaced(subscribing, "covering", dict), "twice", "inbound,foreign", "bridge"
    ),
    "fetch-brings-an-old-value-back": Mutation(
        together(
            replaced(RemoteValues, "skips", lambda *_: False),
            replaced(MirroredRetained, "repair", lambda *_: None),
        ),
        "retained-differs retained-outdated",
        "mirror",
        "bridge",
    ),
    "long-run-of-bad-messages-blocks-the-bridge": Mutation(
        source(BridgeSender, "_search_further", "max(window.limit, wanted)", "window.limit"),
        "blocked",
        "odd,foreign",
        "bridge",
    ),
    "download-that-breaks-off-blocks-the-bridge": Mutation(
        replaced(Downloads, "connection_ended", lambda *_: None), "blocked", "odd", "bridge"
    ),
    "message-that-passes-a-fetch-arrives-twice": Mutation(
        replaced(RemoteValues, "_is_before_copy", lambda *_: False), "twice", "fetches", "bridge"
    ),
    "no-local-hides-values-from-a-new-card": Mutation(
        replaced(Fetcher, "_may_hide_own", False), "retained-differs", "restores", "bridge"
    ),
    "restored-hub-gets-no-deletions": Mutation(
        replaced(MirroredRetained, "offer_deletions", lambda _: None),
        "retained-differs retained-outdated",
        "restores",
        "bridge",
    ),
    "new-store-of-the-hub-goes-unnoticed": Mutation(
        replaced(bridge, "generation_of", lambda _: b""), "unrecorded-loss", "restores", "bridge"
    ),
    "packet-id-of-a-crashed-hub-hides-a-message": Mutation(
        source(BridgeReceiver, "_check_packet_id", "is_other or is_doubtful", "is_doubtful"),
        "lost",
        "rollbacks,foreign",
        "bridge",
    ),
    "upgrade-sends-old-values": Mutation(
        source(
            BridgeSession,
            "_note_what_is_new",
            "notes.add(Todo.DRAIN)",
            "await retained.offer(options.local_filters(), mirrored=True)",
        ),
        "retained-outdated",
        "upgrades",
        "bridge",
    ),
    "value-with-qos-2-undoes-its-deletion": Mutation(
        replaced(BridgeSender, "_may_overtake", lambda *_: False),
        "retained-differs",
        "mirror,foreign",
        "bridge",
    ),
    # ---------------------------------------------------------------------- shards and a cluster
    "dead-shard-keeps-the-jobs-of-clean-members": Mutation(
        source(LogDelivery, "_take", "else:", "elif not self.is_replaying:"),
        "lost",
        "groups,kills,clean_sessions",
        "shards",
    ),
    "shard-that-catches-up-overruns-a-subscriber": Mutation(
        replaced(CatchUpPace, "wait", _nothing), "overrun", "queues,pauses,windows", "shards"
    ),
    "backup-leaves-the-shared-log-out": Mutation(
        replaced(backups, "back_up_log", lambda *_: True), "lost", "backups", "shards"
    ),
    "backup-keeps-released-packet-ids": Mutation(
        replaced(Publisher, "forget_packet_ids", lambda _: None), "lost", "backups", "shards"
    ),
    "shard-that-was-given-up-resumes-sessions": Mutation(
        replaced(LogMembership, "confirm", _nothing), "present-with-gap", "give_up", "shards"
    ),
    "shard-on-a-full-disk-does-not-read-ahead": Mutation(
        together(
            replaced(LookAhead, "run", _nothing),
            replaced(LookAhead, "pushed", lambda *_: None),
            source(
                Shard, "publish_will", "self._writer.wait_for(unwritten)", "unwritten.read_back()"
            ),
        ),
        "not-served",
        "disk_faults,wills",
        "shards",
    ),
    "receipts-overrun-a-reader-of-shards": Mutation(
        source(ReceiptRoom, "__init__", "self._reports.room = self.room", "pass"),
        "needless-reset",
        "max_held,receipts",
        "shards",
    ),
    "expire-after-begins-when-a-shard-reads": Mutation(
        source(Router, "_deadline", "- age_ms", ""), "expired", "rules,kills", "shards"
    ),
    "paused-shard-loses-the-jobs-of-its-members": Mutation(
        source(seats, "_slots", "or not is_durable]", "]"),
        "lost no-receipt",
        "groups,pauses,clean_sessions",
        "shards",
    ),
    "expired-retained-message-takes-room-on-some-shards": Mutation(
        source(LogDelivery, "__init__", "router.retained.deletes_through =", "_ ="),
        "retained-differs",
        "retained,expiry,pauses",
        "shards",
    ),
    "empty-shard-starts-on-a-young-log": Mutation(
        source(LogMembership, "_continue", "is_empty and await", "False and await"),
        "no-receipt lost",
        "give_up,receipts",
        "shards",
    ),
    "will-of-a-shard-that-is-behind-replaces-a-newer-message": Mutation(
        replaced(Shard, "is_behind", value=False), "will-over-newer", "retained,wills", "shards"
    ),
    "shard-that-fills-the-log-is-not-given-up": Mutation(
        replaced(AbsentShards, "_give_up_if_overdue", _nothing),
        "log-stays-full",
        "small_log",
        "shards",
    ),
    "publishers-wait-for-the-connect-of-a-session-to-be-reset": Mutation(
        replaced(HistoryLimit, "_admit_while_connecting", _nothing), "stalled", "max_history,wills"
    ),
    "command-is-sent-before-its-position-is-stored": Mutation(
        source(LogDelivery, "_publish", "qos > 0 and self._router.has_receipts(topic)", "False"),
        "false-receipt",
        "receipts,kills,clean_sessions",
        "shards",
    ),
    "shards-do-not-ask-for-subscribers": Mutation(
        replaced(Polls, "ask", lambda *_: None), "no-receipt", "receipts", "shards"
    ),
    "split-leaves-answers-behind": Mutation(
        replaced(directories, "finish_polls", lambda _: None), "receipt-twice", "receipts", "shards"
    ),
    "deletion-before-the-puback-is-missed": Mutation(
        replaced(MirroredRetained, "doubt_when_confirmed", lambda *_: None),
        "retained-differs",
        "",
        "bridge",
    ),
    "fetched-own-value-replaces-a-newer-one": Mutation(
        source(RemoteValues, "_is_outdated", "may_be_older |= is_changed", "may_be_older |= False"),
        "retained-outdated",
        "",
        "bridge",
    ),
    "repeated-copy-replaces-newer-values": Mutation(
        replaced(RemoteValues, "_is_outdated_copy", lambda *_: False),
        "retained-outdated",
        "",
        "bridge",
    ),
    "refill-replaces-a-newer-value": Mutation(
        replaced(MirroredRetained, "is_refill", lambda *_: False), "retained-outdated", "", "bridge"
    ),
    "sent-qos0-counts-as-dropped": Mutation(
        replaced(Removal, "sent_qos0", lambda *_: 0), "wrong-counter", "qos0"
    ),
    "dropped-qos0-is-sent-from-memory": Mutation(
        replaced(Deletions, "note_qos0_drop", Deletions.note_some), "wrong-counter", "qos0"
    ),
    "trace-overlooks-waiting-receipts": Mutation(
        replaced(Reports, "may_be_unreported", lambda *_: False), "false-trace", "receipts"
    ),
    "owner-refuses-what-the-log-has": Mutation(
        source(ReplicatedStore, "submit", "if is_logged and", "if False and"),
        "not-subscribed",
        "",
        "cluster",
    ),
    "cut-off-owner-acknowledges": Mutation(
        replaced(Committer, "confirm_ownership", lambda _: False), "lost", "partitions", "cluster"
    ),
    "owner-commits-without-the-log": Mutation(
        source(
            ReplicatedStore, "_append", "(at.sequence, record):", "(at.sequence, record) and False:"
        ),
        "lost needless-reset",
        "partitions",
        "cluster",
    ),
}
