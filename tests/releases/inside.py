"""Lists a release's public names, or seeds or dumps a store, with that release's own code.

Run `python -P inside.py JOB [ARGUMENT...]` in the release's environment. The result is printed as
JSON. This script must not import the tests.
"""

import asyncio
import dataclasses
import enum
import inspect
import json
import pkgutil
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

NOW_MS = 1 << 42
"""Opening a store detaches its sessions at this time, whenever the test runs."""

DOCUMENTED = {
    "broker_ext.authentication": "Accepted Challenge Exchange",
    "broker_ext.connections.authentication": "Accepted Challenge Exchange",
    "storage": "Position StoreError StoreUnavailable StoreUnusable open_store",
    "storage.api": "Entry Position",
    "storage.api.outbox": "Claimed Enqueued Failure Message State",
    "storage.outbox": "Claimed Enqueued Failure Message Schedule State",
    "storage.errors": "DatabaseGenerationChanged ResumeHistoryUnavailable ResumeRefused StoreError "
    "StoreFull StoreUnavailable StoreUnusable",
    "storage.roles": "Producer Worker",
    "storage.queues": "Producer Worker",
    "broker_ext.history": "History HistoryMessage HistorySubscription",
    "broker_ext.history.subscription": "History HistoryMessage HistorySubscription",
}
"""Public names beyond ``broker_ext.__all__``: names from a manual, and the types that they use."""

HANDED_OUT = {
    "Producer",
    "Worker",
    "History",
    "HistorySubscription",
    "Exchange",
    "Message",
    "InlineMessage",
    "InlineSubscription",
}
"""Programs use these, but do not construct them."""

INTERNAL = {
    "History": "checkpoint close closed drop_filters followed load open_reader",
    "HistorySubscription": "begin next_entry",
    "Message": "worker",
    "Schedule": "settlement",
}
"""Members of public classes that are not public themselves."""


def find(*names):
    """Return the first of some `module:name` that this release has, or None."""
    for name in names:
        with suppress(ImportError, AttributeError):
            return pkgutil.resolve_name(name)
    return None


# ------------------------------------------------------------------------------------ surface


def declared():
    """List Python names, options and flags."""
    command = find("typer.main:get_command")(find("broker_ext.cli:app"))
    return [*_python(), *_options(), *_flags("amqtt-durable", command)]


def _python():
    modules = DOCUMENTED | {
        package: " ".join(find(f"{package}:__all__") or ())
        for package in ("broker_ext", "broker_ext.client", "broker_ext.testing")
    }
    for module, names in modules.items():
        for name in names.split():
            if (thing := find(f"{module}:{name}")) is not None:
                yield f"import {module}.{name}"
                yield from _members(name, thing)


def _members(name, thing):
    if isinstance(thing, enum.EnumType):
        yield from (f"python {name}.{member.name} = {member.value}" for member in thing)
        return
    if name not in HANDED_OUT:
        yield from _arguments(name, thing)
    for base in getattr(thing, "__mro__", ()):
        if base.__module__.startswith(("broker_ext", "storage")):
            for member in {*vars(base), *inspect.get_annotations(base)}:
                if not member.startswith("_") and member not in INTERNAL.get(name, "").split():
                    yield f"python {name}.{member}"
                    if inspect.isroutine(method := getattr(thing, member, None)):
                        yield from _arguments(f"{name}.{member}", method)


def _arguments(name, function):
    with suppress(ValueError):  # an exception without fields
        parameters = inspect.signature(function).parameters.values()
        for place, one in enumerate(one for one in parameters if one.name != "self"):
            yield f"python {name}({one.name})"
            if one.kind not in (one.KEYWORD_ONLY, one.VAR_KEYWORD):
                yield f"python {name}({one.name}) at {place}"
            if one.default is not one.empty:
                yield f"python {name}({one.name}) optional"


def _options():
    plugin = find("broker_ext:DurableSessionPlugin")
    sinks = find(
        "broker_ext.config.sinks:", "broker_ext.sink_settings:", "broker_ext.sinks.settings:"
    )
    sections = {
        "": find("broker_ext.config.settings:OPTIONS", "broker_ext.settings:OPTIONS")
        or plugin.Config,
        "admin.": find(
            "broker_ext.config.settings:AdminSettings", "broker_ext.settings:AdminSettings"
        ),
        "access.": find(
            "broker_ext.config.access:ListenerAccess", "broker_ext.access.settings:ListenerAccess"
        ),
        "cluster.": find(
            "broker_ext.config.cluster:ClusterSettings",
            "broker_ext.cluster.settings:ClusterSettings",
        ),
        "webhook.": sinks.WebhookSettings,
        "bridge.": sinks.BridgeSettings,
        "tls.": sinks.TlsSettings,
    }
    for prefix, section in sections.items():
        for name in getattr(section, "__dataclass_fields__", section) or ():
            if name != "seal_key":  # declared only to be refused
                yield f"option {prefix}{name.removesuffix('_s')}"


def _flags(path, command):
    yield f"command {path}"
    for parameter in command.params:
        for flag in (*parameter.opts, *parameter.secondary_opts):
            if flag.startswith("-"):
                yield f"command {path} {flag}"
    for name, below in getattr(command, "commands", {}).items():
        yield from _flags(f"{path} {name}", below)


# -------------------------------------------------------------------------------------- stores


@asynccontextmanager
async def _opened(kind, data, keys, now_ms):
    read_keys = find(
        "storage.encryption.keys:read_keys",
        "storage.sealing.keys:read_keys",
        "storage.keyring:read_keys",
    )
    keyring = read_keys(file=Path(keys)) if keys else None
    store = find("storage:open_store")(kind, Path(data), keyring=keyring)
    opened = await store.open(now_ms=now_ms)
    try:
        yield store, opened
    finally:
        await store.close()


async def _history(store):
    floor = (await store.log()).floor
    chunk = await store.read(floor, lambda _: 2, entries_max=10_000, bytes_max=1 << 30)
    return [entry for entry, _ in chunk.entries if b"\0" not in entry.topic]


async def seed(kind, data, keys):
    """Write what no client can cause: a message with an idempotency key, a hole in the history.
    Returns whether the message is new."""
    clock = find("storage.system.clock:SystemClock", "storage.clock:SystemClock")()
    async with _opened(kind, data, keys, clock.now_ms()) as (store, opened):
        committer = find("storage.commit.committer:Committer", "storage.committer:Committer")(
            store, clock, head=opened.log.head
        )
        producer = find("storage.queues:Producer", "storage.roles:Producer")(committer, b"mail")
        alarm = find("storage.api:Entry")(0, b"alarm", b"on fire", 1)
        queued = await producer.enqueue(alarm, key=b"17", supersede_key=b"a", destination=b"desk")
        if erase := find("storage.api:Erase"):
            read = [entry.offset for entry in await _history(store) if entry.topic == b"log/erased"]
            await committer.apply(erase(read, is_marked=True))
        committer.close()
        return queued.is_new


async def dump(kind, data, keys):
    """Read everything that a store holds."""
    async with _opened(kind, data, keys, NOW_MS) as (store, opened):
        wills = opened.wills
        if hasattr(store, "will"):
            wills = [await store.will(will.incarnation) for will in wills]
        ends = await store._read(
            find(
                "storage.rows.meta:read_counters",
                "storage.rows.meta:read_ends",
                "storage.meta:read_ends",
            )
        )
        content = {
            "format": find("storage.rows.meta:FORMAT", "storage.meta:FORMAT"),
            "violations": await store.check(),
            "ends": ends,
            "log": opened.log,
            "history": await _history(store),
            "sessions": [await store.snapshot(one.client_id) for one in await store.consumers()],
            "retained": sorted(await store.retained(), key=lambda message: message.topic),
            "wills": wills,
            "queues": await store.outbox.backlog(),
            "outbox": [await store.outbox.show(number) for number in range(1, 10)],
            "audit": await store.outbox.audit(),
        }
        if hasattr(store, "state"):
            content["states"] = {key.hex(): await store.state(key) for key in opened.states}
        if hasattr(store, "losses"):
            content["losses"] = await store.losses()
        if marks := find(
            "storage.engine.deletion.watermarks:losses", "storage.engine.marks:losses"
        ):
            rows = await store._read(lambda txn: sorted(marks(txn)))
            content["marks"] = {topic.decode("latin-1"): offset for topic, offset in rows}
        content["headroom"] = getattr(opened, "headroom", None)
        return _plain(content)


def _plain(value):
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if hasattr(value, "_asdict"):
        value = value._asdict()
    match value:
        case dict():
            return {str(key): _plain(one) for key, one in value.items()}
        case frozenset():
            return sorted(value)
        case list() | tuple():
            return [_plain(one) for one in value]
        case bytes():
            return value.decode("latin-1")
    return value


if __name__ == "__main__":
    result = {"declared": declared, "seed": seed, "dump": dump}[sys.argv[1]](*sys.argv[2:])
    json.dump(asyncio.run(result) if inspect.iscoroutine(result) else result, sys.stdout)
