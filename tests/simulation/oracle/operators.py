"""Checks the admin API's responses, and that webhooks receive their messages (P17)."""

from collections import Counter, defaultdict
from math import inf

from tests.simulation.facts import Answering
from tests.simulation.oracle import manual, withheld
from tests.simulation.oracle.backlogs import SINK
from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import GRACE_S, matches


def is_needless_503(evidence, answer):
    return answer.status == 503 and not evidence.time.has_trouble(answer.since - 2, answer.at)


def findings(evidence, outcomes):
    for answer in evidence.answers:
        # Only the rules for handlers know whether a replay has met the stop of a program.
        if answer.status == 500 or (answer.name != "replay" and is_needless_503(evidence, answer)):
            yield Finding("no-answer", f"{answer.name} is answered with {answer.status}", answer.at)
        if answer.status != 200:
            continue
        if answer.name == "history":
            yield from _drained(evidence, answer)
        rows = answer.result["sessions"] if answer.name == "sessions" else []
        for row in [answer.result] if answer.name == "session" else rows:
            for problem in _wrong_row(evidence, outcomes, answer, row):
                text = f"{answer.name} says that {row['client_id']} {problem}"
                yield Finding("wrong-count", text, answer.at, row["client_id"])
    yield from _posted(evidence, outcomes)
    yield from _posted_qos0(evidence)
    yield from _newest_states(evidence)


def _wrong_row(evidence, outcomes, answer, row):
    client, time = row["client_id"], evidence.time
    if (
        "waits" not in row
        or row["kind"] == "transient"  # the holdings below are those of the history
        or client.startswith("$inline/")  # see handlers/rules.py
        or time.restores
        or any(one.name[0] == "$" for one in evidence.subscriptions if one.client == client)
    ):
        return
    since = answer.since - 3  # a list may have been counted a moment ago
    held = [
        one
        for one in outcomes.backlogs.holdings.get(client, ())
        if one.begin < answer.at and one.end > since
    ]
    qos0 = [
        message
        for message, takers in outcomes.takers.items()
        if not message.qos and any(one.client == client for one in takers)
        and message.sent < answer.at and evidence.served(client, message.routed) > since
    ]  # fmt: skip
    most = sum(one.count for one in held) + len(qos0)
    least = [
        one
        for one in outcomes.backlogs.least(client, since)
        if not evidence.links_in(client, since, answer.at)
        and any(
            s.qos and outcomes.is_certain(s, one.what)
            for s in outcomes.takers[one.what]
            if s.client == client
        )
    ]
    if outcomes.causes(client, min((one.begin for one in least), default=since), answer.at):
        least = []
    if outcomes.backlogs.necessary(client, 0, answer.at):
        least = []
    evidence.reached["backlog counted"] += bool(least)
    if not len(least) <= row["waits"] <= most:
        yield f"is owed {row['waits']} messages; it is {len(least)} to {most}"
    window = max((link.window for link in evidence.links[client]), default=0)
    is_silent = all(link.is_silent for link in evidence.links[client])
    if row.get("under_way_count", 0) > window and is_silent:
        yield f"has {row['under_way_count']} messages in flight, with a window of {window}"


def _drained(evidence, answer):
    """Check that the history is empty once all subscribers have received their messages."""
    time, left = evidence.time, answer.result["messages"]
    if answer.at < time.ended - 1:
        return
    last = time.options(answer.at, answer.at)[-1]
    if left > last.get("max_messages", inf) * 17 / 16 + 1:
        yield Finding("beyond-limit", f"the history still has {left} messages", answer.at)
    # like a sink, a retain_for that is no longer configured stays in force for a week
    retain_for = [value for value in time.values("retain_for") if value is not None]
    is_retained = bool(retain_for) and retain_for[-1] > 2
    stays = is_retained or any(time.values("sinks")) or last.get("history_filters")
    is_early = any(
        link.opened > answer.at - 7 for links in evidence.links.values() for link in links
    )
    if not stays and not is_early:
        evidence.reached["drained"] += 1
        if left:
            yield Finding(
                "not-drained", f"nobody is owed the {left} messages in the history", answer.at
            )


def _posted(evidence, outcomes):
    time = evidence.time
    sinks = time.values("sinks")
    if not all(sinks) or time.restores or time.ended == inf:
        return
    letters = Counter(letter["topic"] for letter in withheld.letters(evidence))
    posted = {post.key.decode() for post in evidence.posts}
    for message in evidence.messages.values():
        is_owed = message.qos and message.has_id and message.accepted < inf
        if is_owed and _is_for_webhook(time, message):
            evidence.reached["posted"] += message.key in posted
            if message.key in posted or evidence.lifetime_s(message)[0] < inf:
                continue
            letters[message.topic] -= 1
            if evidence.grants(manual.WITHHELD if letters[message.topic] >= 0 else None):
                continue
            due = _due_at_endpoint(evidence, message)
            if not evidence.grants(
                manual.RETENTION if outcomes.limits_on(message, SINK, due) else None
            ):
                yield Finding("lost", f"the webhook never got {message}", time.ended, SINK, message)


def _is_for_webhook(time, message):
    """Whether each run that may have routed a message has a filter for it."""
    return all(
        any(matches(name, message.topic) for name in sinks["hook"]["filters"])
        for sinks in time.values("sinks", message.sent, message.routed)
    )


def _posted_qos0(evidence):
    """QoS 0 is posted if nothing fails, and retried only if retained or ``qos0: true`` (P18)."""
    time = evidence.time
    sinks = time.values("sinks")
    if not all(sinks) or time.restores or time.ended == inf:
        return
    (sink,) = sinks[0].values()
    mode = sink.get("qos0")
    posts = Counter(post.key.decode() for post in evidence.posts)
    failed = Counter(post.key.decode() for post in evidence.posts if post.outcome == "failed")
    failures = [one.at for one in evidence.of(Answering) if one.outcome != "accepted"]
    for message in evidence.messages.values():
        if message.qos or not (message.has_id and _is_for_webhook(time, message)):
            continue
        count, due = posts[message.key], time.by(message.routed)
        evidence.reached["QoS 0 posted"] += count > 0
        retries = failed[message.key] if message.retain else 0
        if count > {None: message.copies + retries, True: inf, False: 0}[
            mode
        ] and not evidence.grants(
            manual.NEWEST_REPEATED if mode is None and _was_replaced(evidence, message) else None
        ):
            text = f"the webhook got {message} {count} times"
            yield Finding("duplicate", text, time.ended, SINK, message)
        may_be_dropped = (
            message.is_refused
            or due > time.ended
            or min(failures, default=inf) < due
            or time.has_trouble(message.sent - GRACE_S, due)
            or evidence.lifetime_s(message)[0] < inf
            or time.lowest("max_queued_bytes") < inf
        )
        if mode is not False and not (count or may_be_dropped):
            yield Finding("lost", f"the webhook never got {message}", time.ended, SINK, message)


def _posted_states(evidence):
    """Return the posts of retained messages by topic, each with its message."""
    states = defaultdict(list)
    for post in evidence.posts:
        if (message := evidence.messages.get(post.key.decode())) and message.retain:
            states[message.topic].append((post, message))
    return states


def _last_empty_post(evidence):
    """Return when the deletion of a retained message was last posted. Its topic is unknown."""
    return max((post.at for post in evidence.posts if not post.key), default=-inf)


def _was_replaced(evidence, message):
    """Return whether a state that may be older was accepted after this message was first posted."""
    states = _posted_states(evidence)[message.topic]
    first = min((post.at for post, one in states if one is message), default=inf)
    return _last_empty_post(evidence) >= first or any(
        post.outcome == "accepted" and post.at >= first and one.sent <= message.routed
        for post, one in states
        if one is not message or one.copies > 1
    )


def _newest_states(evidence):
    """If the endpoint accepts an old state last, a newer state must follow, despite restarts."""
    time = evidence.time
    failures = [one.at for one in evidence.of(Answering) if one.outcome != "accepted"]
    unclear_until = max([_last_empty_post(evidence), *failures])
    for states in _posted_states(evidence).values():
        last, old = states[-1]
        if last.outcome != "accepted" or old.copies > 1 or last.at <= unclear_until:
            continue
        is_removed = not all(time.values("sinks")) and time.has_trouble(last.at, last.at + GRACE_S)
        if is_removed or not time.by(last.at) < time.ended < inf:
            continue
        for post, new in states:
            is_newer = post.outcome == "accepted" and old.accepted < new.sent
            is_lost = any(post.at < one.at for one in time.restores) or (
                not new.qos and time.crashes(post.at - GRACE_S, post.at + GRACE_S)
            )
            if is_newer and not is_lost and evidence.lifetime_s(new)[0] == inf:
                text = f"the webhook ends with {old} instead of {new}"
                yield Finding("out-of-order", text, last.at, SINK, old)
                break


def _due_at_endpoint(evidence, message):
    """Return when a message must have been posted: soon after the next successful post.

    A message behind a backlog first waits until each older message has been tried.
    """
    changes = [one.at for one in evidence.of(Answering)]
    first_posts = {post.key.decode(): post.at for post in reversed(evidence.posts)}
    older = (one for one in evidence.messages.values() if one.sent < message.sent)
    next_from = max([message.accepted, *(first_posts.get(one.key, 0) for one in older)])
    for post in evidence.posts:
        due = evidence.time.by(post.at)
        is_steady = not any(post.at - GRACE_S / 4 < at < due for at in changes)
        if post.outcome == "accepted" and post.at >= next_from and is_steady:
            return due
    return evidence.time.ended
