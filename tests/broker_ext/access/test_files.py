"""Parsing of password and ACL files: encodings, whitespace, errors and limits."""

import asyncio
import threading
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from broker_ext.access.acl import CACHED_MAX, read_acl
from broker_ext.access.hashes import Hashes
from broker_ext.access.passwords import PasswordFile
from broker_ext.config import text_files
from tests.broker_ext.access.deployment import ARGON2, users, write

SAVED_AS = {
    "bom": lambda text: "\ufeff" + text,
    "concatenated": lambda text: text.replace("\n", "\n\ufeff"),
    "crlf": lambda text: text.replace("\n", "\r\n"),
    "cr": lambda text: text.replace("\n", "\r"),
    "utf-16": lambda text: text.encode("utf-16"),
    "blanks": lambda text: text.replace("\n", " \t\n\n\t ").replace(":", " : "),
    "tabs": lambda text: text.replace(" ", "\t "),
    "no last newline": str.rstrip,
}


@pytest.mark.parametrize("saved", SAVED_AS.values(), ids=list(SAVED_AS))
def test_how_a_file_was_saved_changes_nothing(saved):
    passwd = write("passwd", saved(users("zoë", "#old") + f"bob:{ARGON2}\n"))
    assert PasswordFile(passwd, Hashes()).users == {"zoë": users("")[1:-1], "bob": ARGON2}
    rules = "user guest\ntopic read news\n# topic #\nuser zoë\ntopic #\npattern write d/%c\n"
    acl = read_acl(write("acl", saved(rules)))
    assert acl.users == {b"guest": {b"news": 1}, "zoë".encode(): {b"#": 3}}
    assert acl.patterns == [(b"d/%c", 2)]


@pytest.mark.promise("P13")
@pytest.mark.parametrize(
    "line",
    [
        "bob sesame",
        "bob:sesame",
        "bob:",
        "bob:$argon2id$sesame",
        "bob:$6$sesame",
        users(""),
        users("bob")[:-9],
        users("bob").replace("$101$", "$0$"),
        users("alice"),
    ],
)
def test_a_bad_password_line_is_named_but_not_quoted(line):
    with pytest.raises(ValueError, match=r"^passwd:3: ") as refused:
        PasswordFile(write("passwd", users("alice") + "\n" + line), Hashes())
    assert "sesame" not in str(refused.value)


@pytest.mark.parametrize(
    "line",
    [
        b"user",
        b"topic",
        b"User bob",
        b"topic raed a",
        b"topic a/#/b",
        b"pattern a/%u+",
        b"topic read a # news",
        b"user zo\xeb",
        b"topic deny safe/code\0",
        b"pattern deny safe/\0code",
        b"user guest\0",
    ],
)
def test_a_bad_acl_line_is_named(line):
    with pytest.raises(ValueError, match=r"^acl:2: "):
        read_acl(write("acl", b"user alice\n" + line))


def test_a_nul_in_a_comment_or_a_password_file_is_no_error():
    assert read_acl(write("acl", "# exported\0\npattern read #\n")).patterns
    assert "alice" in PasswordFile(write("passwd", users("alice", "guest\0")), Hashes()).users


@pytest.mark.parametrize("code", [0xA0, 0xAD, 0x2009, 0x200B, 0x200E, 0x202F, 0x3000, 0xFEFF, 0xC])
@pytest.mark.parametrize("line", ["topic deny{}vault/#", "pattern\tdeny {}vault/#", "user {}bob"])
def test_an_invisible_character_in_a_restricting_line_is_refused(line, code):
    with pytest.raises(ValueError, match=f"^acl:3: .* the invisible character U\\+{code:04X};"):
        read_acl(write("acl", "topic #\n\n" + line.format(chr(code))))


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        ("user bob\u3000", "retype"),
        ("user\u3000bob", "retype"),
        ("pattern\u3000deny a", "retype"),
        ("topic de\xadny a", "retype"),
        ("topic deny a\u200d", "retype"),
        ("user bob\t# intern", "put the comment"),
        ("topic deny a/# # private", "put the comment"),
        ("topic deny a // private", "put the comment"),
        ("user 'bob'", "remove the quotes"),
        ("pattern deny \u201ca\u201d", "remove the quotes"),
        ("topic deny", "add the name or the topic filter"),
        ("topic deny keys/%u", "write the name itself"),
    ],
)
def test_a_slip_that_disables_a_restricting_line_is_refused(line, cure):
    with pytest.raises(ValueError, match=f"^acl:2: the line would have no effect: {cure}"):
        read_acl(write("acl", f"topic #\n{line}"))


@pytest.mark.parametrize(
    "name",
    ["会議\u3000室", "Room\u3000A", "می\u200cشود", "o'brien", "CN=a,O=c", "%c3%a9"],
)
def test_an_unusual_name_is_no_slip(name, caplog):
    acl = read_acl(write("acl", f"pattern #\nuser {name}\ntopic deny {name}"))
    assert not acl.of(name.encode(), b"id").may_publish(name.encode())
    assert not caplog.records


def test_a_user_name_may_end_with_a_number_sign_and_a_number():
    assert list(read_acl(write("acl", "user Pump #3\ntopic a")).users) == [b"Pump #3"]


def test_an_invisible_character_in_a_line_that_grants_gets_a_warning(caplog):
    read_acl(write("acl", "topic read news\xa0"))
    (warning,) = caplog.messages
    assert warning.startswith("acl:1: the invisible character U+00A0 ")


def test_an_ordinary_acl_file_gets_no_warning(caplog):
    names = ["küche/温度", "living room", "می\u200cشود", "👩\u200d🔧"]
    rules = "".join(f"\ufefftopic\tread\t{name}\r\n" for name in names)
    acl = read_acl(write("acl", f"# note\xa0: all\r\n{rules}"))
    assert list(acl.users[b""]) == [name.encode() for name in names]
    assert not caplog.records


def test_rules_with_no_break_spaces_apply_and_only_the_first_get_a_warning(caplog):
    rules = "".join(f"topic write hall\xa0A/{number}\n" for number in range(50))
    may = read_acl(write("acl", rules)).of(b"", b"sensor")
    assert may.may_publish("hall\xa0A/49".encode())
    assert not may.may_publish(b"hall A/49")
    assert [int(text.split(":")[1]) for text in caplog.messages] == list(range(1, 11))


def test_an_empty_acl_file_is_refused():
    with pytest.raises(ValueError, match="has no rules"):
        read_acl(write("acl", ""))


def test_a_file_beyond_the_limit_is_refused(monkeypatch):
    monkeypatch.setattr(text_files, "FILE_BYTES_MAX", 10)
    with pytest.raises(ValueError, match="acl: the file is larger"):
        read_acl(write("acl", "topic a/b/c"))


WORDS = ["user ", "topic ", "pattern ", "deny ", "%u", "a", "#", "+", "/", ":", "\n", users("a")]


@pytest.mark.thorough
@seed(1)
@settings(max_examples=200, database=None)
@given(st.lists(st.sampled_from(WORDS).map(str.encode) | st.binary(max_size=2), max_size=12))
def test_any_file_is_read_or_refused_with_a_line(parts):
    write("file", b"".join(parts))
    for read in (read_acl, lambda file: PasswordFile(file, Hashes())):
        try:
            read(Path("file"))
        except ValueError as error:
            name, line, _ = str(error).split(":", 2)
            assert name == "file"
            assert int(line) >= 1


@pytest.mark.promise("P12")
def test_the_permission_cache_of_a_client_is_bounded():
    may = read_acl(write("acl", "pattern d/%u/#")).of(b"7", b"id")
    for number in range(3 * CACHED_MAX):
        assert may.may_publish(b"d/7/%d" % number)
        assert not may.may_publish(b"d/8/%d" % number)
    assert len(may._writable) <= CACHED_MAX


async def test_a_user_deleted_while_the_hash_is_computed_is_refused():
    go_on, computing = threading.Event(), asyncio.Event()

    class Slow(Hashes):
        def verify(self, password, stored):
            return go_on.wait(20) and super().verify(password, stored)

    file = PasswordFile(write("passwd", f"bob:{ARGON2}"), Slow())
    login = asyncio.ensure_future(file.verify("bob", b"pw", computing.set))
    await computing.wait()
    write("passwd", f"eve:{ARGON2}")
    await file.reload()
    go_on.set()
    assert not await login
    assert await file.verify("eve", b"pw", computing.set)
    file.close()
