"""Deliberate faults against the main promises, which show that the simulation can fail.

Each mutation replaces one function by its name, and has a short plan in ``plans/mutations``. If the
function is renamed, rename it here. If the plan no longer catches the fault,
`python -m tests.simulation --find NAME` searches seeds for another plan.
"""

import asyncio
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from broker_ext.attach.frames import CallReply
from broker_ext.attach.link import LinkLost
from broker_ext.attach.program_side.errors import BrokerUnavailable, RequestNotApplied
from tests.simulation.oracle.command_calls import LOCKS


class Mutation(NamedTuple):
    """One deliberate fault.

    target: the full name of a function or method.
    fault: runs in place of the target, with the real function as an additional first argument.
    rules: the oracle has to report one of these rules.
    having: ``--find`` tries only the seeds with these features.
    kind: the kind of deployment.
    """

    target: str
    fault: Callable
    rules: str
    having: str = ""
    kind: str = "single"

    @contextmanager
    def applied(self):
        real = resolve_name(self.target)
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(
                self.target, lambda *args, **named: self.fault(real, *args, **named)
            )
            yield


async def _do_nothing(*_):
    """Stand in for a coroutine function."""


def _overlook_the_loss(verdict, snapshot, log, **options):
    return verdict(replace(snapshot, loss=None), log, **options)


def _overlook_the_generation(verdict, snapshot, log, **options):
    return verdict(snapshot, replace(log, generation=snapshot.consumer.generation), **options)


async def _save_without_waiting(_, subscriptions, op):
    subscriptions._client.committer.submit(op, lambda _: None)
    return True


def _send_without_waiting(claim, subscriber, *args):
    is_claimed = claim(subscriber, *args)
    for inflight in subscriber.window.ready:
        inflight.is_due = True
    asyncio.get_running_loop().call_soon(subscriber.sender.send)
    return is_claimed


def _retain_without_waiting(keep, *args, **named):
    keep(*args, **named)
    return False


async def _route_later(publish, publisher, output, *, wait):
    if wait:
        await publish(publisher, output)
    else:
        asyncio.get_running_loop().call_later(1, publisher.route, [output])


async def _store_answers_first(_, outlet, outputs):
    outlet.route(outputs)
    await outlet._committer.barrier()


async def _ignore_the_outbox(_real, _broker, _client_id, _offset, of_session):
    return of_session


def _queue_like_any_message(_, subscriber, entry, qos, options):
    subscriber.deliver(entry, qos, options)


async def _follow_into_a_full_queue(run, follower):
    subscriber = follower.session
    follower.session = SimpleNamespace(
        client=subscriber.client,
        deliver=subscriber.deliver,
        takes_followed=lambda: subscriber.has_quota,
        take_followed=subscriber.deliver,
    )
    await run(follower)


def _start_after_the_uncommitted(open_reader, history, *args, resume, **named):
    subscription = open_reader(history, *args, resume=resume, **named)
    if resume is None:
        subscription._through = history.committer.last
    return subscription


async def _read_beyond_the_head(read, subscription, after, head):
    reader = subscription._reader
    if reader.near(after) is not None:
        return await read(subscription, after, head)
    matched = await reader.next(after)
    return matched._replace(entries=[one for one in matched.entries if reader.granted(one) > 0])


def _route_in_the_next_commit(route, release, pending):
    if release._delayed.is_queued(pending):
        release._delayed.remove(pending)
    release._committer.after(lambda: route(release, pending))


def _let_newer_messages_pass(publish_due, waiting, topic, now_ms, last=None):
    if last is not None:
        publish_due(waiting, topic, now_ms, last)


async def _forget_finished_ids(_, _finished, ids):
    return [None] * len(ids)


def _cancel_whatever_was_sent(cancel, commands, lookup):
    cancel(commands, lookup)
    return True


def _take_any_reply(replied, devices, message):
    return any(replied(devices, message._replace(origin=one.encode())) for one in LOCKS)


def _publish_at_any_obstacle(_, devices, queue, one):
    queue.passed = one.due_ms, one.number
    devices._router.waiting.publish_through(one.topic, one)


def _pass_the_earlier_ones(publish_due, waiting, topic, now_ms, last=None):
    if last is None:
        publish_due(waiting, topic, now_ms)
    else:
        is_command = last in waiting.commands.get(topic, ())
        waiting.discard(topic, last)
        (waiting._publish_command if is_command else waiting.publish_delayed)(last)


def _recall_all(_, commands, device):
    return commands._drop(device, list(chain(*commands.unsent_for(device))), "session_deleted")


def _renew_the_deadline(add, commands, command_id, due_ms, expires_ms, **named):
    add(commands, command_id, due_ms, max(expires_ms, due_ms + 1000), **named)


def _count_from_the_arrival(stamp, request, *args):
    stamp(request, *args)
    if hasattr(request, "called_s"):
        request.called_s = None


async def _take_the_loss_for_success(ask, link, request, kind):
    try:
        return await ask(link, request, kind)
    except LinkLost:
        if kind is not CallReply:
            raise
    return CallReply(None)


async def _deny_the_doubt(change, *args):
    try:
        return await change(*args)
    except BrokerUnavailable as error:
        raise RequestNotApplied(str(error)) from None


MUTATIONS = {
    "suback-precedes-its-commit": Mutation(
        "broker_ext.sessions.subscriptions.Subscriptions._save",
        _save_without_waiting,
        "lost",
        "kills",
    ),
    "delivery-precedes-its-commit": Mutation(
        "broker_ext.sessions.subscriber.Subscriber._claim", _send_without_waiting, "twice", "kills"
    ),
    "retained-puback-precedes-its-commit": Mutation(
        "broker_ext.routing.retained.RetainedStore.keep",
        _retain_without_waiting,
        "lost-retained",
        "kills",
    ),
    "pruned-session-resumes-without-410": Mutation(
        "broker_ext.sessions.connect.verdict", _overlook_the_loss, "untold", "absences,skip"
    ),
    "restored-session-resumes-without-409": Mutation(
        "broker_ext.sessions.connect.verdict", _overlook_the_generation, "untold", "restore"
    ),
    "witness-overlooks-a-rollback": Mutation(
        "storage.disk.witness.StoreProgress.is_ahead_of", lambda *_: False, "untold", "restore"
    ),
    "released-packet-id-stays-stored": Mutation(
        "broker_ext.history.record.Record.release_inbound", lambda *_: None, "lost", "absences"
    ),
    "cursor-passes-what-has-no-room": Mutation(
        "broker_ext.history.cursor.Cursor.fall_behind",
        lambda real, cursor, entry: real(cursor, SimpleNamespace(offset=entry.offset + 1)),
        "lost",
    ),
    "group-forgets-the-unacknowledged": Mutation(
        "broker_ext.sessions.groups.Group.return_delivery",
        lambda _, group, inflight, *__, **___: group.settle(inflight),
        "lost unfinished not-drained",
        "groups",
    ),
    "group-reads-before-the-commit": Mutation(
        "broker_ext.sessions.groups.Group.read",
        lambda _, group, inflights: group.record.read(inflights),
        "false-gap",
        "groups,acl",
    ),
    "typo-in-the-acl-drops-the-backlog": Mutation(
        "broker_ext.sessions.denials.Denials.to_keep", lambda *_: [], "lost", "acl"
    ),
    "correction-reveals-denied-messages": Mutation(
        "broker_ext.sessions.denials.Denials.must_skip", lambda *_: False, "forbidden", "acl"
    ),
    "own-messages-stay-under-no-local": Mutation(
        "storage.engine.indexing.filter_state.FilterState.own_entries",
        lambda *_: None,
        "needless-reset wrong-count",
        "max_history,no_local",
    ),
    "socket-misses-its-next-turn": Mutation(
        "broker_ext.connections.reading.FairSocket._next_turn", lambda *_: None, "stalled"
    ),
    "full-queue-drops-a-followed-message": Mutation(
        "broker_ext.sessions.follower.FollowerSubscription._run",
        _follow_into_a_full_queue,
        "skipped",
        "followers,queues,acl",
    ),
    "latest-supersedes-a-followed-message": Mutation(
        "broker_ext.sessions.subscriber.Subscriber.take_followed",
        _queue_like_any_message,
        "skipped",
        "followers,rules,acl",
    ),
    "follower-starts-after-uncommitted-messages": Mutation(
        "broker_ext.history.subscription.History.open_reader",
        _start_after_the_uncommitted,
        "skipped",
        "followers",
    ),
    "follower-reads-beyond-the-head": Mutation(
        "broker_ext.history.subscription.HistorySubscription._read",
        _read_beyond_the_head,
        "false-409",
        "followers",
    ),
    "due-message-is-routed-after-its-deletion": Mutation(
        "broker_ext.timers.release.DelayedRelease._publish",
        _route_in_the_next_commit,
        "lost-delay",
        "delays",
    ),
    "plain-message-overtakes-an-overdue-one": Mutation(
        "broker_ext.routing.waiting.WaitingMessages.publish_due",
        _let_newer_messages_pass,
        "overtaken",
        "delays",
    ),
    "expired-value-leaves-the-older-one": Mutation(
        "broker_ext.timers.expired.ExpiredDelays.drop",
        lambda drop, expired, message: drop(expired, message._replace(flags=0)),
        "stale-retained",
        "delays",
    ),
    "new-vendor-gets-the-backlog": Mutation(
        "broker_ext.sinks.withholding.AccountTopics.allow",
        lambda *_: True,
        "foreign-topic",
        "vendor",
    ),
    "bulk-reissue-reaches-the-new-vendor": Mutation(
        "broker_ext.admin.outbox._require_account_filter",
        lambda *_: None,
        "foreign-topic",
        "vendor",
    ),
    "deleted-command-stays-sent": Mutation(
        "broker_ext.commands.backlogs.may_be_deleted", lambda *_: False, "stays-sent", "commands"
    ),
    "finished-command-is-sent-again": Mutation(
        "broker_ext.commands.finished.FinishedCommands.read",
        _forget_finished_ids,
        "command-twice",
        "commands",
    ),
    "sent-command-is-cancelled": Mutation(
        "broker_ext.commands.service.CommandService.cancel",
        _cancel_whatever_was_sent,
        "false-status",
        "commands",
    ),
    "reply-of-another-client-counts": Mutation(
        "broker_ext.commands.devices.CommandDevices.replied",
        _take_any_reply,
        "false-status",
        "commands",
    ),
    "plain-message-overtakes-a-command": Mutation(
        "broker_ext.routing.waiting.WaitingMessages.publish_due",
        _let_newer_messages_pass,
        "overtaken",
        "commands",
    ),
    "command-misses-a-wake-up": Mutation(
        "broker_ext.commands.devices.CommandDevices.access_changed",
        lambda *_: None,
        "missed-wake-up",
        "commands",
    ),
    "command-does-not-wait-for-a-subscribe": Mutation(
        "broker_ext.commands.devices.CommandDevices._try",
        _publish_at_any_obstacle,
        "false-status",
        "commands",
    ),
    "command-does-not-wait-for-room": Mutation(
        "broker_ext.commands.devices.CommandDevices._has_room",
        lambda *_: True,
        "false-status false-cancel",
        "commands",
    ),
    "sent-command-outlives-its-backlog": Mutation(
        "broker_ext.commands.devices.CommandDevices._end_unheld",
        lambda *_: None,
        "stays-sent",
        "commands",
    ),
    "delayed-message-overtakes-a-command": Mutation(
        "broker_ext.routing.waiting.WaitingMessages.publish_due",
        _pass_the_earlier_ones,
        "overtaken",
        "commands",
    ),
    "command-precedes-its-suback": Mutation(
        "broker_ext.sessions.subscriptions.Subscriptions.subscribe",
        lambda subscribe, subscriptions, grants, **_: subscribe(subscriptions, grants),
        "before-suback",
        "commands",
    ),
    "forget-keeps-a-waiting-command": Mutation(
        "broker_ext.commands.service.CommandService.drop_waiting",
        lambda *_: asyncio.sleep(0),
        "false-status",
        "commands",
    ),
    "forget-drops-a-scheduled-command": Mutation(
        "broker_ext.commands.service.CommandService.drop_waiting",
        _recall_all,
        "false-status",
        "commands",
    ),
    "late-repeat-gets-a-new-deadline": Mutation(
        "broker_ext.commands.service.CommandService.add", _renew_the_deadline, "expired", "commands"
    ),
    "forgotten-id-is-called-dropped": Mutation(
        "broker_ext.commands.service.CommandService._knows_ids_since",
        lambda *_: 0,
        "false-status",
        "commands,restore",
    ),
    "move-gives-up-its-commands": Mutation(
        "broker_ext.commands.service.is_same_lineage",
        lambda _, first, second: first == second,
        "false-status",
        "commands",
    ),
    "cut-call-is-acknowledged": Mutation(
        "broker_ext.attach.link.ProgramLink.ask",
        _take_the_loss_for_success,
        "lost lost-answer",
        kind="remote",
    ),
    "cut-counts-as-a-crash": Mutation(
        "broker_ext.handlers.crashes.CrashCounts._take_back",
        lambda *_: None,
        "out-of-order false-dead-letter",
        kind="remote",
    ),
    "crash-counts-as-a-cut": Mutation(
        "broker_ext.attach.broker_side.attachments.Attachments._recognize",
        lambda recognize, attachments, program, _: recognize(attachments, program, "any process"),
        "crash-loop not-postponed",
        kind="remote",
    ),
    "long-call-is-cut-for-ever": Mutation(
        "broker_ext.attach.broker_side.cuts.CutCalls.check",
        lambda *_: None,
        "cut-loop",
        kind="remote",
    ),
    "expiry-counts-from-a-late-arrival": Mutation(
        "broker_ext.attach.program_side.remote._stamp",
        _count_from_the_arrival,
        "expired",
        "commands",
        "remote",
    ),
    "call-in-doubt-is-called-unapplied": Mutation(
        "broker_ext.attach.program_side.remote.RemoteBroker._change",
        _deny_the_doubt,
        "false-command false-status false-delay",
        "commands",
        "remote",
    ),
    "standby-keeps-no-filter": Mutation(
        "broker_ext.attach.broker_side.kept_filters.KeptFilters.count_down",
        lambda count_down, filters, passed_s, own, _: count_down(filters, passed_s, own, set(own)),
        "lost",
        "fleet",
        "attached",
    ),
    "set-aside-message-stays-dead": Mutation(
        "broker_ext.inline.returns.Returns.reissue",
        _do_nothing,
        "not-returned",
        "fleet",
        "attached",
    ),
    "returned-message-follows-newer-ones": Mutation(
        "broker_ext.inline.kept.KeptMessages.load",
        lambda *_: None,
        "out-of-order",
        "fleet",
        "attached",
    ),
    "process-without-its-database-never-yields": Mutation(
        "broker_ext.attach.broker_side.election.Election.must_yield",
        lambda must_yield, election, now_s, **_: must_yield(election, now_s, is_failing=False),
        "no-progress",
        "fleet",
        "attached",
    ),
    "handler-acknowledges-before-its-output": Mutation(
        "broker_ext.inline.publishing.LocalPublisher.publish",
        _route_later,
        "lost-output",
        "kills",
        "handlers",
    ),
    "answer-precedes-its-acknowledgement": Mutation(
        "broker_ext.inline.publishing.LocalPublisher.prepare",
        _store_answers_first,
        "answered-twice",
        "kills",
        "handlers",
    ),
    "handler-forgets-a-failed-message": Mutation(
        "broker_ext.inline.retries.Retries.add", lambda *_: None, "lost", kind="handlers"
    ),
    "handler-retries-instead-of-waiting": Mutation(
        "broker_ext.handlers.policy.HandlerPolicy.__init__",
        lambda real, policy, handler: real(policy, replace(handler, wait_on=())),
        "out-of-order",
        kind="handlers",
    ),
    "trace-ignores-the-retry-queue": Mutation(
        "broker_ext.admin.trace.handler_outcome", _ignore_the_outbox, "false-trace", kind="handlers"
    ),
    "backup-keeps-released-packet-ids": Mutation(
        "broker_ext.sessions.publisher.Publisher.forget_packet_ids",
        lambda *_: None,
        "lost",
        "backups",
        "shards",
    ),
    "backup-leaves-the-shared-log-out": Mutation(
        "broker_ext.shards.maintenance.backups.back_up_log",
        lambda *_: True,
        "lost",
        "backups",
        "shards",
    ),
    "shard-that-was-given-up-resumes-sessions": Mutation(
        "broker_ext.shards.coordination.log_monitor.LogMonitor.confirm",
        _do_nothing,
        "present-with-gap",
        "give_up",
        "shards",
    ),
    "cut-off-owner-acknowledges": Mutation(
        "storage.commit.committer.Committer.confirm_ownership",
        lambda *_: False,
        "lost",
        "partitions",
        "cluster",
    ),
}
