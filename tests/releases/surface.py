"""The routes, JSON keys and metrics of a release, found by asking its running broker."""

import json
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.releases import traffic

LIST = Path(__file__).with_name("surface.txt")

PAGES = ("/", "/updates", "/health/live", "/health/ready", "/metrics", "/openapi.json")
DEMO = ("demo", "--seed", "7", "--seconds", "1", "--sensors", "2", "--rate", "100")
COMMANDS = (
    "sessions",
    "session offline",
    "groups",
    "figures",
    "events",
    "history",
    "retained",
    "trace cmd/a",
    "rekey",
    "outbox backlog",
    "outbox dead-letters",
    "outbox show {letter} --payload",
    "outbox audit",
    "outbox reissue {letter}",
    "outbox purge",
)


def keys(prefix, value):
    """List the paths of all keys in a JSON value.

    The keys within ``problems`` are left out, because a session has a problem only if the machine
    is slow. ``declarations.py`` lists those keys from the schema.
    """
    if isinstance(value, dict):
        for key, below in value.items():
            yield f"{prefix}.{key}"
            if key != "problems":
                yield from keys(f"{prefix}.{key}", below)
    elif isinstance(value, list):
        for below in value:
            yield from keys(f"{prefix}[]", below)


async def answered(deployment):
    """Run traffic on a broker, and return its routes, JSON keys and metrics."""
    deployment.run("keygen", deployment.folder / "keys")
    found = set()
    async with deployment.serving():
        await traffic.early(deployment)
        await traffic.late(deployment)
        letter = await traffic.dead_letter(deployment)
        for command in COMMANDS:
            arguments = command.format(letter=letter).split()
            found.update(printed(deployment, command, *arguments, "--data", deployment.data))
        found.update([line async for line in _pages(deployment)])
        found.update([line async for line in _operations(deployment)])
    found.update(
        printed(
            deployment, "check", "check", "--data", deployment.data, "--key-file", deployment.keys
        )
    )
    deployment.command("backup", deployment.folder / "backup")
    manifest = json.loads((deployment.folder / "backup/manifest.json").read_text())
    return {*found, *keys("file manifest.json ", manifest)}


def printed(deployment, name, *arguments):
    """List the keys that a command prints with --json."""
    text = deployment.run(*arguments, "--json").out
    while text := text.lstrip():
        value, end = json.JSONDecoder().raw_decode(text)
        yield from keys(f"json {name} ", value)
        text = text[end:]


async def _pages(deployment):
    for path in PAGES:
        status, text = await deployment.request("GET", path)
        if status != 200:
            continue
        yield f"route GET {path}"
        if path == "/metrics":
            for family in text_string_to_metric_families(text):
                yield f"metric {family.name} {family.type}"
                for label in {label for sample in family.samples for label in sample.labels}:
                    yield f"metric {family.name} {{{label}}}"
                for line in _label_values(family):
                    yield line
        elif path == "/openapi.json":
            for route, methods in json.loads(text)["paths"].items():
                for method in methods:
                    yield f"route {method.upper()} {route}"
        elif path.startswith("/health"):
            for line in keys(f"answer {path} ", json.loads(text)):
                yield line


def _label_values(family):
    """List the values that alert rules select by."""
    for sample in family.samples:
        for label in sample.labels.keys() & {"kind", "reason", "state", "check"}:
            yield f"metric {family.name} {{{label}={sample.labels[label]}}}"


async def _operations(deployment):
    page = {"after": "", "limit": 100}
    letter = await traffic.dead_letter(deployment)
    calls = [
        ("sessions", page),
        ("session", {"client_id": "busy"}),
        ("groups", page),
        ("figures", {}),
        ("history", {}),
        ("hour", {}),
        ("events", {}),
        ("losses", {}),
        ("retained", {}),
        ("retained_delete", {"topic": "settings/1"}),
        ("kick", {"client_id": "sender"}),
        ("forget", {"client_id": "watcher"}),
        ("rekey", {}),
        ("rekey", {"seal_topics": True}),
        ("rekey_progress", {}),
        ("outbox_backlog", {}),
        ("outbox_dead_letters", {"queue": "hook", **page}),
        ("outbox_show", {"message_id": letter, "payload": True}),
        ("outbox_audit", {"after": 0, "limit": 100}),
        ("outbox_purge", {"done_kept_ms": 10**9, "dead_kept_ms": 10**9, "queue": "hook"}),
    ]
    for name, arguments in calls:
        status, text = await deployment.request("POST", f"/api/{name}", arguments)
        if status == 200:
            yield f"route POST /api/{name}"
            for argument in arguments:
                yield f"argument {name} {argument}"
            for line in keys(f"answer {name} ", json.loads(text)):
                yield line
