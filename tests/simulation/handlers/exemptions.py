"""The sentences that allow the exemptions from the rules for handlers."""

from tests.simulation.oracle.manual import cite

CHANGED_PLACES = cite(
    "QoS 0 out of place", "broker_ext/handlers/README.md", "QoS 0 messages can change places"
)
KEPT_FIRST = cite(
    "kept QoS 0 comes first",
    "broker_ext/inline/keeping.py",
    "from which they come first after the next start",
)
KEPT_BEHIND_RETRY = cite(
    "kept QoS 0 behind a retry",
    "broker_ext/inline/kept.py",
    "messages end at the first claim that returns another message",
)
EXPIRES_IN_WAIT = cite(
    "expired behind an old call",
    "broker_ext/attach/README.md",
    "a message that expires during that wait is still handled",
)
EXPIRES_ON_LINK = cite("expired on the link", "remote", "can reach the handler after its expiry")
CRASH_UNCOUNTED = cite(
    "crash beside a redelivery",
    "broker_ext/handlers/runner.py",
    "Only the redelivery counts crashes",
)
CALLS_OVERLAP = cite("calls overlap", "attach", "A slow call and its repetition can overlap")
RUNS_TWICE = cite("call after its answer", "handlers", "The function itself can run twice.")
IN_FLIGHT_STAYS = cite(
    "in flight beyond a limit",
    "broker_ext/retention/README.md",
    "all their remaining messages are in flight",
)
SWEEP_ENDS = cite(
    "sweep ends at a crash",
    "broker_ext/inline/retries.py",
    "and try no more messages early",
)
ANSWERS_UNCOUNTED = cite(
    "backlog of answers",
    "tests/simulation/handlers/answers.py",
    "The common rules count only what clients have published",
)
SET_ASIDE = cite("retry is set aside", "deadletters", "That message, or its retry, is *set aside*")
RETURNS_BY_TOPIC = cite(
    "returns in the order of its topic", "deadletters", "before the newer messages of its topic"
)
RETRIES_ANEW = cite("retries after a return", "deadletters", "has all its retries again")
FILTER_NOT_BEGUN = cite(
    "filter has not begun", "broker_ext/inline/filters.py", "a new filter gets only later messages"
)
FILTER_ENDED = cite(
    "filter has ended", "handlers", "stays while any process names it, and for 30 seconds more"
)
SUBSCRIBED_AGAIN = cite(
    "traced after a new filter", "broker_ext/admin/trace.py", "Only current subscriptions are known"
)
OLDEST_SKIPPED = cite("oldest skipped", "handlers", "The rest of the backlog stays")
LETTERS_TRIMMED = cite("dead letters lost", "handlers", "`on_loss` is called at most hourly")
REJECTS_TRIMMED = cite("rejects deleted", "handlers", "says that you do not want the message")
