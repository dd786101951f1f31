"""Checks that a webhook's URL gets only the topics that it has had a filter for (P24).

That also holds after a bulk reissue. No operator reissues a webhook's single dead letter here.
"""

from math import inf

from tests.simulation.oracle.evidence import Finding
from tests.simulation.oracle.timeline import matches

QUEUE = "hook"
STATES = ("withheld", "posted to a new URL", "bulk reissue refused")


def findings(evidence, _outcomes):
    hooks = _hooks(evidence.time)
    for post in evidence.posts if len({hook.get("url") for hook in hooks}) > 1 else ():
        evidence.reached["posted to a new URL"] += post.url != hooks[0]["url"]
        message = evidence.messages.get(post.key.decode())
        if message and not _has_had_filter(evidence.time, post.url, message.topic, post.at):
            yield Finding("foreign-topic", f"{post.url} got {message}", post.at)
    evidence.reached["bulk reissue refused"] += any(
        one.name == "outbox_reissue_many" and one.status == 200 and one.result["refused"]
        for one in evidence.answers
    )
    for letter in letters(evidence):
        evidence.reached["withheld"] += 1
        if _has_had_filter(evidence.time, hooks[-1]["url"], letter["topic"], evidence.time.last):
            text = f"a message of {letter['topic']} is withheld from a URL that has its filter"
            yield Finding("needlessly-withheld", text, evidence.time.last)


def letters(evidence):
    """Return the withheld dead letters of the last listing."""
    listings = [
        one.result["dead_letters"]
        for one in evidence.answers
        if (one.name, one.arguments.get("queue"), one.status) == ("outbox_dead_letters", QUEUE, 200)
    ]
    return [row for rows in listings[-1:] for row in rows if "is_withheld" in row]


def _hooks(time, until=inf):
    return [sinks["hook"] for sinks in time.values("sinks", end=until) if sinks]


def _has_had_filter(time, url, topic, until):
    hooks = (one for one in _hooks(time, until) if one["url"] == url)
    return any(matches(name, topic) for hook in hooks for name in hook["filters"])
