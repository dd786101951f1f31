"""Stopped stores and shards, for the tests of the commands that work on their files."""

import asyncio
from contextlib import asynccontextmanager, closing, redirect_stderr, redirect_stdout
from io import StringIO
from itertools import count

import pytest

from broker_ext.cli import app
from broker_ext.history.outdated import OUTDATED
from broker_ext.wire.home import home_of
from storage import open_store
from storage.encryption.database import unlock, with_encryption
from storage.encryption.keys import read_keys
from storage.engine import states
from storage.maintenance.files import database_file, kind_in, open_database
from tests.storage.engine.raw import Files
from tests.support.commands import commands_of
from tests.support.mqtt import running

DEVICES = [b"device-%d" % number for number in range(12)]


def homed(index, shards, stem=b"client"):
    """Return a client id that is at home on a shard."""
    names = (b"%s-%d" % (stem, number) for number in count())
    return next(name for name in names if home_of(name, shards) == index)


def _run(arguments):
    said = StringIO()
    with redirect_stdout(said), redirect_stderr(said), pytest.raises(SystemExit) as end:
        commands_of(app).main(arguments)
    return end.value.code, said.getvalue()


async def command(*arguments, code=0):
    """Run a command, and return all that it has printed."""
    ended, said = await asyncio.to_thread(_run, list(map(str, arguments)))
    assert ended == code, said
    return said


def alone(directory, **options):
    """Run a broker without shards on one store. It resets a session of another generation."""
    options.setdefault("on_generation_change", "reset")
    return running(Files(kind_in(directory), directory), **options)


@asynccontextmanager
async def opened(directory, keys=None):
    """Yield a store, and what its opening has found."""
    keyring = read_keys(file=keys) if keys else None
    store = open_store(kind_in(directory), directory, keyring=keyring, durability="os")
    found = await store.open(now_ms=1)
    try:
        yield store, found
    finally:
        await store.close()


async def entries(store):
    """Return the whole history."""
    found = await store.read(0, lambda _: 2, entries_max=100_000, bytes_max=1 << 30)
    assert found.through == found.head
    return [entry for entry, _ in found.entries]


def files_of(directory):
    """Return the content of every file below a directory."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def files_beside_mark(source):
    """Return ``files_of`` the source of a split, which has to be marked, without that mark."""
    files = files_of(source)
    del files[source / OUTDATED]
    return files


def put_row(directory, space, key, raw):
    kind = kind_in(directory)
    with closing(open_database(database_file(directory, kind), kind)) as database:
        database.write(lambda txn: txn.put(space, key, raw))


def put_state(directory, op, keys=None):
    kind, keyring = kind_in(directory), keys and read_keys(file=keys)
    with closing(open_database(database_file(directory, kind), kind)) as database:
        unlocked = with_encryption(database, unlock(database, keyring, path="", is_readonly=True))
        unlocked.write(lambda txn: states.put(txn, op))


async def write_fleet(directory, kind="sqlite"):
    """Create offline sessions for DEVICES, and queue a broadcast, a command and a broadcast."""
    async with running(Files(kind, directory)) as broker:
        for name in DEVICES:
            await broker.offline_session(name, b"cmd/" + name, b"cmd/all")
        backend = await broker.connect(b"backend", clean=True)
        await backend.deliver(b"cmd/all", b"first")
        for name in DEVICES:
            await backend.deliver(b"cmd/" + name, name)
        await backend.deliver(b"cmd/all", b"last")


async def must_resume(data, shards, *, only=None, **options):
    """Assert that each device of ``write_fleet`` receives its backlog from its shard's store."""
    for index in range(shards) if only is None else [only]:
        async with alone(data / f"shard-{index}", **options) as broker:
            own = [name for name in DEVICES if home_of(name, shards) == index]
            assert own
            assert {one.client_id for one in await broker.store.consumers()} == set(own)
            for name in own:
                device = await broker.connect(name)
                assert device.connack.session_present
                assert await device.payloads(3) == [b"first", name, b"last"]
                await device.quiet()
            assert not broker.core.losses.recent
