"""Only an ACL line that cannot do what it says is refused, and a comment confirms any such line."""

import re

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from broker_ext.access.acl import read_acl
from broker_ext.access.acl_doubts import confirmed
from broker_ext.access.identities import read_denied_users
from broker_ext.config.text_files import NAMED_LINES_MAX
from tests.broker_ext.access.deployment import write

USERS = "user alice\ntopic write plant/+/data\n\nuser bob\ntopic read plant/#\n"
DOUBTED = [
    "user Pump #A3",
    'user "bob"',
    "user bob\u200b",
    "user alice:",
    "topic deny",
    "topic deny keys/%u",
    "topic deny a // b",
    "topic deny a/*",
    "topic deny a/x b/y",
    "topic deny read a",
    "topic denya",
    "pattern deny a/%U",
    "pattern read public/#",
    "pattern deny plant/1/#",
]


def refusal(text):
    try:
        read_acl(write("acl", text))
    except ValueError as error:
        return str(error)
    return ""


def refused_lines(text):
    said = refusal(text)
    also = " ".join(re.findall(r"also in line ([\d, ]+)", said))
    return sorted(map(int, re.findall(r"acl:(\d+)", said) + re.findall(r"\d+", also)))


@pytest.mark.parametrize(
    "end",
    [
        "pattern deny #",
        "\n# whatever is not listed\npattern deny #",
        "\npattern read public/#\npattern write status/%u",
        "# for all users\npattern read public/#\npattern read news",
        "# pattern rules\npattern read public/#",
        "# for all users\n#pattern read old/#\npattern read public/#",
        "#topic read old/#\n\npattern read public/#",
        "\npattern deny public/keys\npattern read public/#",
        "\npattern deny plant/+/keys\npattern read plant/%u/#",
        "topic #\npattern deny $SYS/#",
    ],
)
def test_a_pattern_that_does_what_it_says_is_accepted(end, caplog):
    acl = read_acl(write("acl", USERS + end))
    assert acl.of(b"alice", b"id").may_publish(b"plant/1/data")
    assert not acl.of(b"alice", b"id").may_receive(b"plant/1/data")
    assert not caplog.records


@pytest.mark.parametrize("comment", ["# as written", "# AS WRITTEN", "#As written."])
@pytest.mark.parametrize("line", DOUBTED)
def test_the_comment_confirms_each_kind_of_doubt(line, comment, caplog):
    assert refusal(USERS + line).endswith("put the comment `# as written` above it")
    assert not refusal(f"{USERS}{comment}\n{line}")
    assert not caplog.records


@pytest.mark.parametrize("grant", ["pattern read cmd/%u/#\n", "\npattern read public/#\n"])
def test_a_closing_denial_that_cancels_a_pattern_is_refused(grant):
    assert "overrules every `pattern` line" in refusal(f"{USERS}{grant}\npattern deny #")


@pytest.mark.parametrize("gap", ["", "#topic readwrite old/#"])
def test_a_gap_does_not_excuse_a_pattern_as_the_only_rule_of_a_user(gap):
    assert refused_lines(f"{USERS}user backend\n{gap}\npattern readwrite #") == [8]


@pytest.mark.parametrize(
    "old", ["#topic readwrite old", "# topic old/#", "## pattern read old/#", "#topic #"]
)
def test_a_commented_out_rule_does_not_end_the_lines_of_a_user(old):
    text = f"{USERS}{old}\npattern readwrite new/#"
    assert refused_lines(text) == [7]
    assert not refusal(confirmed(text))


@pytest.mark.parametrize("gap", ["", "# secrets too"])
def test_a_gap_does_not_excuse_a_pattern_between_the_topic_lines_of_a_user(gap):
    text = f"{USERS}{gap}\npattern readwrite secret/#\n"
    assert refused_lines(f"{text}topic read logs/#") == [7]
    assert not refusal(f"{text}user carol\ntopic read logs/#")


def test_a_commented_out_rule_need_not_be_utf_8():
    file = write("acl", "")
    file.write_bytes(f"{USERS}#topic read k\xfcche/#\n".encode("latin-1"))
    assert read_acl(file).of(b"bob", b"id").may_receive(b"plant/1")


def test_a_sentence_that_begins_like_the_comment_confirms_nothing():
    assert refused_lines(USERS + "# As written in the contract\ntopic deny a/*") == [7]


def test_the_comment_confirms_a_denial_for_anonymous_clients():
    text = "topic deny plant/1/#\n" + USERS
    assert read_acl(write("acl", text)).denies_only_guests
    assert not read_acl(write("acl", "# as written\n" + text)).denies_only_guests


@pytest.mark.parametrize("line", ["user Pump #A3", "topic deny a/x b/y", "pattern read a"])
def test_the_comment_at_the_end_of_a_line_is_sent_above_the_line(line):
    assert "on a line of its own, above the line" in refusal(f"{USERS}{line} # as written")


def test_the_comment_for_a_space_does_not_cover_a_pasted_no_break_space():
    said = refusal(USERS + "# as written\ntopic deny site/Hall\xa0A/door")
    assert said.endswith("retype it without the invisible character U+00A0")
    with pytest.raises(ValueError, match=r"^denied:1: .* invisible characters$"):
        read_denied_users(write("denied", "Pump\xa03  # as written"))


def test_an_invalid_line_is_not_offered_the_comment():
    said = refusal(USERS + "topic deny a/# # private")
    assert said == "acl:6: the line would have no effect: put the comment on a line of its own"


def test_one_refusal_names_all_lines():
    lines = [*DOUBTED, "topic raed a", *DOUBTED]
    assert refused_lines(USERS + "\n".join(lines)) == list(range(6, 6 + len(lines)))
    assert " and 899 more)" in refusal("topic deny a/*\n" * (900 + NAMED_LINES_MAX))


@seed(1)
@settings(max_examples=60, database=None, deadline=None)
@given(st.lists(st.sampled_from([*DOUBTED, "", "# note", "pattern a/%u"]), max_size=6), st.data())
def test_the_comment_changes_nothing_about_other_lines(lines, data):
    lines = [*USERS.splitlines(), *lines]
    at = data.draw(st.sampled_from([n for n, line in enumerate(lines) if re.match(r"\w", line)]))
    before = refused_lines("\n".join(lines))
    after = refused_lines("\n".join([*lines[:at], "# as written", *lines[at:]]))
    assert after == [number + (number > at) for number in before if number != at + 1]


@pytest.mark.parametrize("line", ["topic read cmd/%u", "topic dev-%c/#", "topic deny keys-%u"])
def test_a_placeholder_in_a_topic_line_gets_a_warning(line, caplog):
    read_acl(write("acl", f"{USERS}# as written\n{line}"))
    assert not caplog.records
    read_acl(write("acl", USERS + line))
    (warning,) = caplog.messages
    assert warning.startswith("acl:6: a `topic` line matches %u and %c only literally")


def test_all_doubtful_denied_users_are_named_and_can_be_confirmed():
    names = ["Pump 3", "'t Hooft", "می\u200cشود", "Pump 4"]
    with pytest.raises(ValueError, match=r"^denied:1: .* line 4\); denied:2: .* line 3\)$"):
        read_denied_users(write("denied", "\n".join(names)))
    text = "".join(f"{name}  # As Written\n" for name in names)
    assert list(read_denied_users(write("denied", text))) == [name.encode() for name in names]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("topic read a/b # the doors", "a comment cannot follow a filter"),
        ("topic a/b #doors", "a comment cannot follow a filter"),
        ("topic read #\t# all", "a comment cannot follow a filter"),
        ("pattern write a/%u/# // own", "a comment cannot follow a filter"),
        ("topic read #/a", "must fill a whole level"),
        ("topic read Pump #3", "must fill a whole level"),
        ("topic reed #", "the word before the topic filter"),
    ],
)
def test_a_comment_behind_a_filter_is_not_blamed_on_wildcards(line, cause):
    with pytest.raises(ValueError, match=f"acl:1: .*{cause}"):
        read_acl(write("acl", line))
