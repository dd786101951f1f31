"""Mosquitto 1.6.11 to 2.0.15 save a session without a user under an earlier session's user.

interop/test_import_mosquitto.py repeats the main case with a real Mosquitto.
"""

from pathlib import Path

import pytest

from storage.api import UNCLAIMED
from tests.broker_ext.access.deployment import users
from tests.broker_ext.mosquitto.persistence import client, database, imported, planned
from tests.support.ports import free_port

pytestmark = pytest.mark.thorough

STRAY = b"a password from the heap"
PASSWORDS = "password_file passwd\n"


@pytest.fixture
def port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("passwd").write_text(users("boiler"))
    return free_port()


def copied(user, memory=STRAY):
    """Return what Mosquitto saves when the two bytes of the name's length are swapped."""
    size = int.from_bytes(len(user).to_bytes(2, "little"), "big")
    return (user + b"\0" + memory * size)[:size]


@pytest.mark.main_path
@pytest.mark.parametrize("padding", [0, 4])
@pytest.mark.parametrize("memory", [STRAY, b"\xff\0"])
@pytest.mark.parametrize("user", [b"b", "kühler".encode(), b"x" * 255, b"x" * 300], ids=len)
def test_only_a_name_with_stray_memory_is_no_owner(user, memory, padding):
    saved = [user, copied(user, memory), user, copied(user, memory)]
    clients = (client(b"%d" % n, name, padding=padding) for n, name in enumerate(saved))
    plan, *_ = planned(database(*clients), {1883: True})
    assert [one.user for one in plan.sessions.values()] == [user, UNCLAIMED, user, UNCLAIMED]


@pytest.mark.parametrize(
    "saved",
    [
        b"\0oiler",
        b"boi\0er",
        b"boile\0",
        b"boi\xffer",
        copied(b"boiler")[:-1],
        copied(b"boiler").replace(b"boiler", b"boi\0er"),
        copied(b"boiler").replace(b"boiler", b"boi\xffer"),
    ],
    ids=range(7),
)
def test_a_damaged_name_is_refused(saved):
    """A session without an owner would be open to every client."""
    with pytest.raises(ValueError, match="damaged at offset") as refusal:
        planned(database(client(b"pump", saved)))
    assert STRAY.decode() not in str(refusal.value)


def test_stray_memory_is_neither_printed_nor_stored(port):
    content = database(client(b"owned", b"boiler"), client(b"anonymous", copied(b"boiler")))
    for flags in (["--dry-run"], []):
        ended = imported(port, content, *flags, more=PASSWORDS)
        assert ended.code == 0, ended
        assert STRAY.decode() not in ended.out + ended.err
    for file in (Path("broker.yaml"), *Path("data").iterdir()):
        assert STRAY not in file.read_bytes()


@pytest.mark.parametrize(
    ("conf", "user", "is_ambiguous"),
    [
        pytest.param(PASSWORDS, b"boiler", True, id="users and anonymous clients"),
        pytest.param(PASSWORDS, b"", False, id="no session has an owner"),
        pytest.param(PASSWORDS + "allow_anonymous false", b"boiler", False, id="only users"),
        pytest.param("", b"boiler", False, id="only anonymous clients"),
    ],
)
def test_the_cure_is_printed_only_if_an_anonymous_client_may_be_refused(
    port, conf, user, is_ambiguous
):
    ended = imported(port, database(client(b"pump", user)), "--dry-run", more=conf)
    assert ended.code == 0, ended
    assert ("--to-anonymous" in ended.out) == is_ambiguous
