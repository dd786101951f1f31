"""Only the attach tokens open ``/attach``. They can be replaced without a gap, and stay secret."""

import traceback

import pytest
from amqtt.errors import BrokerError
from websockets import ConnectionClosed

from broker_ext import BrokerUnavailable, DurableBroker
from broker_ext.admin.attach_tokens import read_attach_tokens
from broker_ext.admin.errors import CannotOperate
from broker_ext.attach.program_side import url
from broker_ext.attach.program_side.variables import attach_token
from tests.broker_ext.attach.network import ADMIN_TOKEN, NEW_TOKEN, TOKEN, UPGRADE, started
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough, pytest.mark.promise("P26")]


def reload(site):
    """Return the failures of a reload."""
    return site.server._in_broker_loop(_reload(site.server.plugin.admin_listener))


async def _reload(listener):
    return " ".join(listener.reload())


@pytest.mark.main_path
@pytest.mark.promise("P26j", "P26k")
def test_each_token_opens_only_its_own_routes(site, caplog):
    caplog.set_level("DEBUG")
    with site.serving():
        assert [site.status(one) for one in (TOKEN, ADMIN_TOKEN, "", TOKEN[:-1], "é")] == [
            101,
            *[401] * 4,
        ]
        assert [site.status(one, "/openapi.json", {}) for one in (TOKEN, ADMIN_TOKEN)] == [401, 200]
        assert site.status(TOKEN, headers=UPGRADE | {"Origin": site.url}) == 403
        assert site.status(TOKEN, headers={}) == 426
        assert site.status(TOKEN, "/attach?release=9.9.0/99&purpose=attach") == 409
    assert caplog.text.count("wrong attach token") == 1
    assert "secret-0123" not in caplog.text


def test_without_the_option_nothing_attaches(site):
    with site.serving(attach_token_file=""):
        assert [site.status(one) for one in (TOKEN, ADMIN_TOKEN)] == [404, 404]
        with pytest.raises(BrokerError, match=r"no admin\.attach_token_file"):
            site.program().start_thread()


def test_a_missing_file_is_created_at_the_start_but_not_by_a_reload(site):
    site.tokens.unlink()
    with site.serving():
        (token,) = read_attach_tokens(site.tokens)
        site.tokens.unlink()
        assert site.status(token) == 101
        assert "no program can attach" in reload(site)
        assert (site.status(token), site.tokens.exists()) == (401, False)


@pytest.mark.parametrize("text", ["", f"# {TOKEN}\n"])
def test_a_file_without_a_token_admits_nobody_until_a_reload_adds_one(site, text):
    with site.serving(), site.websocket() as program:
        site.tokens.write_text(text)
        assert "no program can attach" in reload(site)
        with pytest.raises(ConnectionClosed):
            list(program)
        assert [site.status(one) for one in (TOKEN, "")] == [401, 401]
    with site.serving():
        assert [site.status(one) for one in (TOKEN, "")] == [401, 401]
        assert site.status(ADMIN_TOKEN, "/health/ready", {}) == 200
        site.tokens.write_text(NEW_TOKEN)
        assert (reload(site), site.status(NEW_TOKEN)) == ("", 101)


def test_a_rotation_has_no_gap_and_ends_the_connections_of_the_old_token(site, monkeypatch, caplog):
    monkeypatch.setenv("AMQTT_DURABLE_TOKEN_FILE", str(site.tokens))
    with site.serving():
        program, got = site.program(), []
        program.handler("app", "s/#")(got.append)
        with started(program):
            steps = f"{TOKEN}\n{NEW_TOKEN}", f"{NEW_TOKEN}\n{TOKEN}", f"{NEW_TOKEN}\n#{TOKEN}"
            for text in steps:
                assert "attaches again" not in caplog.text
                site.tokens.write_text(text)
                site.program().publish_blocking("s/1", "before")
                assert reload(site) == ""
                site.program().publish_blocking("other", "after")
            wait_until(lambda: "attached again" in caplog.text)
            wait_until(lambda: len({one.id for one in got}) == 3)
        assert [site.status(one) for one in (TOKEN, f"#{TOKEN}", NEW_TOKEN)] == [401, 401, 101]


@pytest.mark.parametrize("text", ["short", f"{NEW_TOKEN}\nshort", f"{NEW_TOKEN}\n{ADMIN_TOKEN}"])
def test_a_bad_file_keeps_the_old_tokens(site, text):
    with site.serving():
        site.tokens.write_text(text)
        assert "keeps its old attach tokens" in (failure := reload(site))
        assert "secret-0123" not in failure
        assert [site.status(one) for one in (TOKEN, NEW_TOKEN, ADMIN_TOKEN)] == [101, 401, 401]


def test_an_attach_token_never_becomes_the_admin_token(site):
    with site.serving():
        site.admin_token.write_text(TOKEN)
        assert "has an attach token" in reload(site)
        assert site.status(TOKEN, "/openapi.json", {}) == 401


def test_another_bad_file_keeps_no_withdrawn_token_valid(site):
    with site.serving():
        site.admin_token.write_text("short")
        site.tokens.write_text(NEW_TOKEN)
        assert "keeps its old token" in reload(site)
        assert [site.status(one) for one in (TOKEN, NEW_TOKEN)] == [401, 101]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text", ["{}\n{}", "{}\r\n{}\r\n", "{}\r{}", "\n  {} \t\n\n{}\n\n", "# büro\n{}\n# old\n{}\n"]
)
def test_both_sides_read_the_file_as_any_editor_saves_it(site, monkeypatch, text, encoding):
    text = text.format(NEW_TOKEN, TOKEN)
    site.tokens.write_bytes(text.encode(encoding))
    assert read_attach_tokens(site.tokens) == [NEW_TOKEN, TOKEN]
    monkeypatch.setenv("AMQTT_DURABLE_TOKEN", "\ufeff" * (encoding != "utf-8") + text)
    assert attach_token() == NEW_TOKEN
    monkeypatch.setenv("AMQTT_DURABLE_TOKEN", "the file wins")
    monkeypatch.setenv("AMQTT_DURABLE_TOKEN_FILE", str(site.tokens))
    assert attach_token() == NEW_TOKEN


@pytest.mark.parametrize("line", ["short", f"{TOKEN} # web", f"{TOKEN}\xa0", f"“{TOKEN}”"])
def test_a_bad_line_is_named_and_not_quoted(site, line):
    site.tokens.write_text(f"{NEW_TOKEN}\n{line}\n", "utf-8")
    with pytest.raises(ValueError, match=r"attach\.token:2: the line must be a token") as raised:
        read_attach_tokens(site.tokens)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("variable", "value"),
    [("TOKEN", ""), ("TOKEN", f"{TOKEN} é"), ("TOKEN_FILE", TOKEN), ("CA_FILE", TOKEN)],
)
def test_a_bad_variable_is_named_and_not_quoted(site, monkeypatch, variable, value):
    monkeypatch.setenv(f"AMQTT_DURABLE_{variable}", value)
    with site.serving(), pytest.raises(CannotOperate, match=f"DURABLE_{variable}") as raised:
        url.BrokerUrl(site.url.replace("http", "https")).connect_for_request(5)
    assert "secret-0123" not in "".join(traceback.format_exception(raised.value))


def test_a_wrong_token_is_no_outage(site, monkeypatch):
    monkeypatch.setenv("AMQTT_DURABLE_TOKEN", NEW_TOKEN)
    with site.serving(), pytest.raises(RuntimeError, match="wrong attach token") as raised:
        site.program().publish_blocking("t", "")
    assert not isinstance(raised.value, BrokerUnavailable)


@pytest.mark.main_path
@pytest.mark.promise("P26k")
@pytest.mark.parametrize("form", ["https://me:{}@broker", "https://broker?token={}", "{}"])
def test_a_token_in_the_url_is_refused_and_not_quoted(form):
    with pytest.raises(ValueError, match="AMQTT_DURABLE_TOKEN") as raised:
        DurableBroker(attach=form.format(TOKEN))
    assert TOKEN not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("text", ["http://broker", "https://a,http://192.0.2.1"])
def test_clear_text_beyond_loopback_must_be_chosen(text):
    with pytest.raises(ValueError, match=r"http\+insecure://"):
        DurableBroker(attach=text)
    DurableBroker(attach=text.replace("http:", "http+insecure:"))  # connects to nothing yet
