"""Fixtures of the tests with real amqtt brokers."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop
from pwdlib import PasswordHash
from pwdlib.hashers.argon2 import Argon2Hasher

from tests.support.certificates import Certificate, make_certificate


def pytest_asyncio_loop_factories(
    config: pytest.Config,  # noqa: ARG001
    item: pytest.Item,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run the tests of client sockets on asyncio's loop (`amqtt -c`) and on uvloop (`serve`)."""
    loops = {"asyncio": asyncio.new_event_loop}
    if item.path.stem in {"test_listeners", "test_standby_forwarding"}:
        loops["uvloop"] = uvloop.new_event_loop
    return loops


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Certificate:
    return make_certificate(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="session")
def password_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The users alice and bob; each one's password is the name, twice."""
    hasher = PasswordHash((Argon2Hasher(time_cost=1, memory_cost=8, parallelism=1),))
    path = tmp_path_factory.mktemp("users") / "passwd"
    path.write_text("".join(f"{u}:{hasher.hash(u + u)}\n" for u in ("alice", "bob")))
    return path
