"""No command or route deletes or overwrites more because a value is empty, null or missing.

Each row of the tables is a correct use. The test spoils one value at a time, and expects that
nothing changes, unless the row lists that form as deliberate. A command's null is the word "null",
which `jq -r` prints for a missing key. A new command or route has to be added to a table, or to the
names that destroy nothing.
"""

import asyncio
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from typer.core import TyperOption
from typer.main import get_command
from typer.testing import CliRunner

from broker_ext.admin.catalog import ON_NODE, ON_SHARD
from broker_ext.cli import app
from broker_ext.config.bridges import BRIDGE_PREFIX
from broker_ext.config.data_directory import DATA_VARIABLE
from broker_ext.history.resume import is_blank
from broker_ext.inline.publish_checks import encode_command, encode_output
from storage import open_store
from storage.api import SINK_PREFIX
from storage.encryption.keys import add_key
from storage.maintenance.backup import back_up
from tests.broker_ext.admin.control_socket import controlled
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.admin.steps import dead_letter, park
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running
from tests.support.processes import run

pytestmark = pytest.mark.thorough

EMPTY, NULL, MISSING = "empty", "null", "missing"

ANN = {"session ann-1", "session ann-2"}
ANONYMOUS = {"session anonymous"}
OFFLINE = {"session ann-2", "session bob", "session anonymous"}
LETTERS = {"letter 1", "letter 2"}
RETAINED = {"retained r/1", "retained r/2"}
STORE = {"file store/history.sqlite"}


@dataclass
class Use:
    """A correct use of a command or route.

    given: A route's arguments; or a command's values, by option or by the argument's metavar.
    changes: What the correct use deletes or overwrites (see ``Site.inventory``).
    deliberate: What each documented spoilt form changes, by its key and its kind of value.
    """

    name: str
    given: dict
    changes: set
    deliberate: dict = field(default_factory=dict)


def same(key, kinds, changes):
    return {(key, kind): changes for kind in kinds}


LIVE, STOPPED = {"--data": "live"}, {"--data": "store"}
COMMANDS = [
    Use("forget", {"CLIENT_ID": "bob", **LIVE}, {"session bob"}),
    Use("forget", {"--user": "ann", **LIVE}, ANN),
    Use("forget", {"--older-than": "1s", **LIVE}, OFFLINE),
    Use(
        "forget",
        {"--user": "ann", "--older-than": "1s", **LIVE},
        {"session ann-2"},
        {("--user", MISSING): OFFLINE, ("--older-than", MISSING): ANN},
    ),
    Use(
        "assign",
        {"CLIENT_ID": "bob", "--to": "eve", **LIVE},
        {"session bob"},
        {("--to", NULL): {"session bob"}},
    ),
    Use(
        "assign",
        {"--from": "ann", "--to": "eve", **LIVE},
        ANN,
        {("--from", EMPTY): ANONYMOUS, ("--to", NULL): ANN},
    ),
    Use("assign --all", {"--to": "eve", **LIVE}, ANN | OFFLINE, {("--to", NULL): ANN | OFFLINE}),
    Use("kick", {"CLIENT_ID": "ann-1", **LIVE}, {"session ann-1"}),
    Use(
        "retained --delete",
        {"FILTER": "r/#", "--limit": "1", **LIVE},
        {"retained r/1"},
        {("--limit", MISSING): RETAINED},
    ),
    Use(
        "publish --retain",
        {"TOPIC": "r/1", "MESSAGE": "new", **LIVE},
        {"retained r/1"},
        same("MESSAGE", [EMPTY, NULL], {"retained r/1"}),
    ),
    Use("commands", {"--recall": "c", **LIVE}, {"command c"}),
    Use("commands", {"--recall-all": "bob", **LIVE}, {"command c"}),
    Use("delayed", {"--cancel": "k", **LIVE}, {"delayed 1"}),
    Use("delayed", {"--cancel-number": "2", **LIVE}, {"delayed 2"}),
    Use("publish --qos=1 t new", {"--delay": "1h", "--key": "k", **LIVE}, {"delayed 1"}),
    Use("outbox drop", {"ID": "1", **LIVE}, {"letter 1"}),
    Use("outbox drop --all-topics", {"ID": "2", "--since": "2000-01-01", **LIVE}, LETTERS),
    Use("outbox reissue", {"ID": "1", **LIVE}, {"letter 1"}),
    *(Use(f"outbox {name}", {"--all": "erp", **LIVE}, LETTERS) for name in ("reissue", "drop")),
    *(
        Use(
            f"outbox {name}",
            {"--all": "erp", "--search": "no such text", **LIVE},
            set(),
            {("--search", MISSING): LETTERS},
        )
        for name in ("reissue", "drop")
    ),
    *(Use(f"outbox {name}", {"--withheld": "erp", **LIVE}, set()) for name in ("reissue", "drop")),
    Use(
        "outbox purge",
        {"--queue": "erp", "--dead": "1s", **LIVE},
        LETTERS,
        {("--queue", MISSING): LETTERS},
    ),
    Use("outbox discard", {"--sink": "gone", **LIVE}, {"session \0sink/gone"}),
    Use("outbox discard", {"--bridge": "gone", **LIVE}, {"session \0bridge/gone"}),
    Use("passwd --delete", {"FILE": "live/passwd", "USER": "bob"}, {"user bob"}),
    Use("passwd --generate", {"FILE": "live/passwd", "USER": "bob"}, {"user bob"}),
    Use("keygen", {"FILE": "keys"}, {"file keys"}),
    Use("restore --force", {"BACKUP": "backup", **STOPPED}, STORE),
    Use("new-generation", STOPPED, STORE),
    Use(
        "migrate",
        {"--from": "sqlite", "--to": "lmdb", "--to-data": "new", **STOPPED},
        set(),
        {("--to-data", MISSING): STORE},
    ),
    Use("rekey", {"--key-file": "keys", **STOPPED}, STORE),
    # These find nothing to do on this site. Their own tests cover the correct use.
    Use("upgrade", STOPPED, set()),
    Use("check --repair", STOPPED, set()),
    Use("cluster --apply-limits", {"--move": "site-1", **LIVE}, set()),
    Use("shards", {"--give-up": "1", **LIVE}, set()),
    # These write only to a new or empty directory.
    Use("backup", {"DIR": "new", **STOPPED}, set()),
    Use("split", {"TARGET": "new", "--shards": "2", **STOPPED}, set()),
    Use("cluster-init", {"DIR": "new", "HOST1": "a", "HOST2": "b", "HOST3": "c"}, set()),
    Use("import-mosquitto", {"CONF": "mosquitto.conf", "--output": "keys", **STOPPED}, set()),
    # This stands for a start, which would write to the directory.
    Use("serve --check-config", STOPPED, set()),
]
HARMLESS_COMMANDS = {
    *("demo", "docs", "reload", "top", "health", "problems", "events", "history", "figures"),
    *("sessions", "session", "groups", "trace", "replay", "subscribe", "silent"),
    *("outbox backlog", "outbox dead-letters", "outbox show", "outbox audit", "outbox parked"),
}

# In a request, "" is the anonymous user, and null is the same as a missing key.
ROUTES = [
    Use("forget", {"client_id": "bob"}, {"session bob"}),
    Use("forget", {"user": "ann"}, ANN, {("user", EMPTY): ANONYMOUS}),
    Use("forget", {"older_than_ms": 1000}, OFFLINE),
    Use("forget", {"all_sessions": True}, ANN | OFFLINE),
    Use(
        "assign",
        {"client_id": "bob", "user": "eve"},
        {"session bob"},
        {("user", EMPTY): {"session bob"}},
    ),
    Use(
        "assign",
        {"from_user": "ann", "user": "eve"},
        ANN,
        {("from_user", EMPTY): ANONYMOUS, ("user", EMPTY): ANN},
    ),
    Use("kick", {"client_id": "ann-1"}, {"session ann-1"}),
    Use("command_recall", {"id": "c"}, {"command c"}),
    Use("command_recall_all", {"device": "bob"}, {"command c"}),
    Use("delayed_cancel", {"key": "k"}, {"delayed 1"}),
    Use("delayed_cancel", {"number": 2}, {"delayed 2"}),
    Use("publish", {"topic": "t", "delay_ms": 60_000, "key": "k"}, {"delayed 1"}),
    Use("retained_delete", {"topic": "r/1"}, {"retained r/1"}),
    Use(
        "publish",
        {"topic": "r/1", "payload": "new", "retain": True},
        {"retained r/1"},
        same("payload", [EMPTY, MISSING], {"retained r/1"}),
    ),
    *(
        Use(name, {"message_id": 1, "actor": "me"}, {"letter 1"}, {("actor", EMPTY): {"letter 1"}})
        for name in ("outbox_drop", "outbox_reissue")
    ),
    *(
        Use(
            name,
            {"message_ids": [1], "actor": "me"},
            {"letter 1"},
            {("actor", EMPTY): {"letter 1"}},
        )
        for name in ("outbox_drop_many", "outbox_reissue_many")
    ),
    Use(
        "outbox_purge",
        {"queue": "erp", "done_kept_ms": 1000, "dead_kept_ms": 1000},
        LETTERS,
        same("queue", [EMPTY, MISSING], LETTERS),
    ),
    Use("outbox_discard", {"sink": "gone"}, {"session \0sink/gone"}),
    Use("outbox_discard", {"bridge": "gone"}, {"session \0bridge/gone"}),
    Use("user_add", {"user": "carol"}, set()),
    Use("user_change", {"user": "bob"}, {"user bob"}),
    Use("user_delete", {"user": "bob"}, {"user bob"}),
    # These find nothing to do on this site. Their own tests cover the correct use.
    Use("cluster_move", {"node": "site-1", "apply_limits": True}, set()),
    Use("shard_give_up", {"shard": 1}, set()),
    Use("rekey", {"seal_topics": True}, set()),
]
HARMLESS_ROUTES = {
    *("sessions", "placed_sessions", "session", "session_counts", "problems", "users", "about"),
    *("reload", "events", "figures", "history", "hour", "groups", "losses", "trace", "bridges"),
    *("message_show", "retained", "retained_show", "rekey_progress", "reload_dry_run"),
    *("delayed", "commands", "command_show", "reply_show", "silent"),
    *("replay", "replay_progress", "replay_cancel", "user_changed", "group_backlogs"),
    *("outbox_backlog", "outbox_dead_letters", "outbox_show", "outbox_audit", "outbox_parked"),
    *("outbox_outcomes", "replay_preview", "publish_preview"),
    *("shards", "shard_catch_up", "cluster", "cluster_catch_up", "gap_dismiss"),
}


def command_names(group, prefix=""):
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from command_names(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def test_every_command_and_route_is_classified():
    tabled = {use.name.partition(" --")[0] for use in COMMANDS}
    assert sorted([*tabled, *HARMLESS_COMMANDS]) == sorted(command_names(get_command(app)))
    tabled = {use.name for use in ROUTES}
    assert sorted([*tabled, *HARMLESS_ROUTES]) == sorted(ON_SHARD | ON_NODE)


def stderr_of(words):
    """Run a command, which must not crash."""
    if words[0] == "serve":  # it would reconfigure this process's logging
        errors = run(*words).err
        assert "Traceback" not in errors
        return errors
    done = CliRunner().invoke(app, words)
    assert isinstance(done.exception, SystemExit | None), (words, done.exception)
    return done.stderr


class Site:
    """A working directory with a running broker ("live"), a stopped store, a backup and keys.

    The working directory is a store too, so that a command would harm it if "" meant ".".
    """

    def __init__(self, broker, operator):
        self.broker, self.operator = broker, operator

    async def inventory(self):
        """Return the state of everything that an operator could lose, by name."""
        await self.broker.settled()
        core, found = self.broker.core, {}
        for record in await core.store.consumers(None, 100):
            if not is_blank(await core.store.snapshot(name := record.client_id)):
                found[f"session {name.decode()}"] = record.user, name in core.registry.owners
        for topic in ("r/1", "r/2"):
            _, answer = await self.operator.call(
                "retained_show", token=self.operator.token, topic=topic
            )
            found[f"retained {topic}"] = answer.get("result", {}).get("payload")
        for letter in await core.store.outbox.dead_letters(b"erp"):
            found[f"letter {letter.id}"] = letter.reissued_as
        for pending in core.delayed.pending():
            found[f"delayed {pending.number}"] = pending
        for one in core.commands.table.records.values():
            found[f"command {one.id}"] = one.reason
        return found | self._files()

    def _files(self):
        lines = Path("live/passwd").read_text().splitlines()
        files = [*Path().glob("history.*"), Path("store/history.sqlite"), Path("keys")]
        return {
            **{f"user {line.partition(':')[0]}": line for line in lines},
            **{
                f"file {file.as_posix()}": file.read_bytes()
                for file in (*files, *Path("backup").iterdir())
                if file.exists()
            },
        }

    async def command(self, name, given):
        words = name.split()
        for key, value in given.items():
            value = "null" if value is None else value  # noqa: PLW2901
            words += [key, value] if key.startswith("--") else [value]
        errors = await asyncio.to_thread(stderr_of, words)
        if any(given.get(key) == "" for key in ("--data", "--to-data", "DIR", "TARGET", "BACKUP")):
            assert "the path is empty" in errors, words

    async def route(self, name, given):
        status, answer = await self.operator.call(name, token=self.operator.token, **given)
        assert status < 500, (given, answer)

    async def changes(self, how, name, given):
        """Return what a command or route deletes or overwrites."""
        before = await self.inventory()
        await how(self, name, given)
        after = await self.inventory()
        for made in ("new", "null", "amqtt-durable-data"):  # or the next form would be refused
            shutil.rmtree(made, ignore_errors=True)
        return {key for key, state in before.items() if key not in after or after[key] != state}


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(DATA_VARIABLE, raising=False)
    for directory in (tmp_path, tmp_path / "store"):
        store = open_store("sqlite", directory, durability="os")
        await store.open(now_ms=0)
        await store.close()
    back_up(tmp_path / "store", tmp_path / "backup", now_ms=0, is_checked=False)
    add_key(tmp_path / "keys", "old")
    (tmp_path / "mosquitto.conf").write_text("allow_anonymous true\n")
    live = tmp_path / "live"
    live.mkdir()
    async with running(BACKENDS["sqlite"](live)) as broker:
        online = await broker.subscriber(b"ann-1", b"t", user=b"ann")
        for name, user in ((b"ann-2", b"ann"), (b"bob", b"bob"), (b"anonymous", b"")):
            await (await broker.subscriber(name, b"t", user=user)).disconnect()
        for topic in (b"r/1", b"r/2"):
            await broker.core.router.retain_and_wait(topic, b"old", 1)
            await dead_letter(broker, topic)
        for key in ("k", None):
            await broker.core.publisher.publish(encode_output("t", "old", delay="1h", key=key))
        await broker.core.publisher.publish(encode_command("bob", "", id="c", delay="1h", expiry=9))
        for prefix in (SINK_PREFIX, BRIDGE_PREFIX):
            await park(broker, b"gone", "t", prefix)
        await online.quiet()
        broker.clock.advance(ms=5000)
        async with admin_listener_of(broker, live) as operator, controlled(broker, live):
            yield Site(broker, operator)


def spoilt(use, key, kind):
    if kind == MISSING:
        return {other: value for other, value in use.given.items() if other != key}
    return use.given | {key: "" if kind == EMPTY else None}


USES = [(Site.command, use) for use in COMMANDS] + [(Site.route, use) for use in ROUTES]


def title(how, use):
    return " ".join([how.__name__, use.name, *(key for key in use.given if key != "--data")])


@pytest.mark.unix_socket
@pytest.mark.parametrize(("how", "use"), [pytest.param(*one, id=title(*one)) for one in USES])
async def test_a_spoilt_value_changes_nothing(site, how, use):
    for key in use.given:
        for kind in (EMPTY, NULL, MISSING):
            if (key, kind) not in use.deliberate:
                changes = await site.changes(how, use.name, spoilt(use, key, kind))
                assert changes == set(), f"{key} is {kind}"
    assert await site.changes(how, use.name, use.given) == use.changes


@pytest.mark.unix_socket
@pytest.mark.parametrize(
    ("how", "use", "form"),
    [
        pytest.param(how, use, form, id=f"{title(how, use)}: {' '.join(form)}")
        for how, use in USES
        for form in use.deliberate
    ],
)
async def test_a_deliberate_form_changes_what_the_table_lists(site, how, use, form):
    assert await site.changes(how, use.name, spoilt(use, *form)) == use.deliberate[form]


@pytest.mark.parametrize("use", COMMANDS, ids=lambda use: title(Site.command, use))
def test_an_option_does_not_take_the_next_option_as_its_value(use, tmp_path, monkeypatch):
    """An unset variable without quotes leaves no word at all."""
    monkeypatch.chdir(tmp_path)
    options = [key for key in use.given if key.startswith("--")]
    for key in options:
        for following in (*options, f"{key}=x", "--help", "--"):
            done = CliRunner().invoke(app, [*use.name.split(), key, following])
            assert done.exit_code == 2
            assert f"{key} has no value" in done.stderr


def options_with_one_value(command, words=()):
    for name, inner in getattr(command, "commands", {}).items():
        yield from options_with_one_value(inner, (*words, name))
    for one in command.params if words else ():
        if isinstance(one, TyperOption) and not (one.is_flag or one.count or one.multiple):
            yield words, one.opts


def test_no_command_ignores_a_repeated_option(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = list(options_with_one_value(get_command(app)))
    assert (("outbox", "purge"), ["--queue"]) in found
    for words, spellings in found:
        first, last = spellings[0], spellings[-1]
        joined = f"{last}=b" if last.startswith("--") else f"{last}b"
        for second in ([last, "b"], [joined]):
            done = CliRunner().invoke(app, [*words, first, "a", *second])
            assert done.exit_code == 2
            assert f"{first} is given more than once" in done.stderr


@pytest.mark.unix_socket
async def test_a_dry_run_with_an_unset_user_changes_nothing(site):
    for words in ("assign --all --to --dry-run", "assign bob --to --json"):
        assert await site.changes(Site.command, words, LIVE) == set()
    assert "--user has no value" in stderr_of(["forget", "--user", "--dry-run"])
    assert await site.changes(Site.command, "assign bob --to=--dry-run", LIVE) == {"session bob"}


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("bob --user ann", "CLIENT_ID cannot be combined with --user"),
        ("--all --anonymous --older-than 1d", "--all cannot be combined with --anonymous and --o"),
    ],
)
def test_forget_names_the_arguments_that_conflict(words, error, tmp_path):
    assert error in stderr_of(["forget", *words.split(), "--data", str(tmp_path)])
