"""Only a real check of the server behind amqtt's HTTP plugins admits a client or allows a topic."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web
from amqtt.contexts import Action
from amqtt.contrib.http import RequestMethod, ResponseMode, TopicAuthHttpPlugin, UserAuthHttpPlugin

from broker_ext.access.errors import LoginRefusedError
from broker_ext.plugin import consent
from broker_ext.plugin.access_server import HttpLogins, HttpTopics
from broker_ext.plugin.views import SessionView
from broker_ext.wire import Reason
from tests.broker_ext.access.deployment import deployed
from tests.support.access_server import access_server, http_plugin
from tests.support.clock import ManualClock

RIGHT = "password-of-alice"
FAILED = "the server has failed"


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(consent, "CONTROL_PAUSE_S", 0)


def page():
    return web.Response(text="<!doctype html><form></form>", content_type="text/html")


def redirect(path, status=302, headers=()):
    return web.Response(status=status, headers={"Location": path, **dict(headers)})


def is_alice(question):
    return (question.username, question.password) == ("alice", RIGHT)


def real_check(question):
    return 200 if is_alice(question) else 403


def routes(**by_path):
    """Answer the paths with these functions or statuses, and every other path with a page."""

    def answer(question):
        route = by_path.get(question.request.path.strip("/"), lambda _: page())
        return route(question) if callable(route) else route

    return answer


def alice(password=None):
    view = SessionView()
    view.client_id, view.username, view.password = "device", "alice", password
    return view


@asynccontextmanager
async def logins(answer, kind=UserAuthHttpPlugin, **options):
    """Yield the mock server, with the attributes ``login``, ``plugin`` and ``clock``."""
    async with access_server(answer) as server, http_plugin(kind, server, **options) as plugin:
        server.plugin, server.clock = plugin, ManualClock()
        wrapped = HttpLogins(plugin, server.clock)

        async def login(*passwords):
            return await asyncio.gather(*map(try_password, passwords))

        async def try_password(password):
            try:
                return await wrapped.authenticate(session=alice(password))
            except LoginRefusedError:
                return FAILED

        server.login = login
        yield server


async def assert_checks_logins(server):
    for password in (RIGHT, "wrong", RIGHT):
        assert await server.login(password) == [password == RIGHT]


async def allowed_topics(answer):
    """Return the verdicts on the topics `ok` and `no`."""
    async with access_server(answer) as server, http_plugin(TopicAuthHttpPlugin, server) as plugin:
        ask = HttpTopics(plugin, ManualClock()).ask
        return [await ask(session=alice(), topic=t, action=Action.PUBLISH) for t in ("ok", "no")]


# ------------------------------------------------------------------------------------ pages


async def test_a_broker_behind_a_login_page_admits_nobody_and_logs_the_page(caplog):
    async with access_server(routes(user=lambda _: redirect("/accounts/login/"))) as server:
        options = {"host": "127.0.0.1", "port": server.port, "response_mode": ResponseMode.STATUS}
        options["request_method"] = RequestMethod.POST
        async with deployed(plugins={"amqtt.contrib.http.UserAuthHttpPlugin": options}) as broker:
            client = await broker.login(b"alice", version=5)
    assert client.connack.reason == Reason.SERVER_UNAVAILABLE
    assert "also gets the page '/accounts/login/'" in caplog.text


@pytest.mark.parametrize("method", ["get", "post"])
@pytest.mark.parametrize("answer", [routes(), routes(user=lambda _: redirect("/login"))])
async def test_a_page_that_everybody_gets_admits_nobody(answer, method):
    async with logins(answer, request_method=method) as server:
        assert await server.login(RIGHT, "wrong") == [FAILED, FAILED]


@pytest.mark.parametrize("answer", [routes(), routes(acl=lambda _: redirect("/", 301))])
async def test_a_page_that_everybody_gets_allows_no_topic(answer):
    assert await allowed_topics(answer) == [None, None]


async def test_a_form_that_is_shown_again_after_a_wrong_password_admits_nobody():
    async with logins(lambda one: page() if one.username == "alice" else 404) as server:
        assert await server.login("wrong") == [FAILED]


async def test_a_login_page_for_wrong_passwords_does_not_lock_the_user_out():
    answer = routes(user=lambda one: 200 if is_alice(one) else redirect("/login"))
    async with logins(answer) as server:
        assert await server.login("wrong", RIGHT) == [FAILED, True]


@pytest.mark.parametrize(
    "yes", [page, lambda: redirect("/welcome", 303), lambda: redirect("/empty")]
)
async def test_a_check_that_consents_with_a_page_gets_one_control_question_for_a_fleet(yes):
    async with logins(
        routes(user=lambda one: yes() if is_alice(one) else 401, empty=200)
    ) as server:
        assert await server.login(*[RIGHT] * 20) == [True] * 20
        assert sum(getattr(one, "password", RIGHT) != RIGHT for one in server.questions) == 1
        await assert_checks_logins(server)


async def test_a_page_loses_its_trust_if_a_catch_all_route_replaces_the_check():
    async with logins(lambda one: page() if is_alice(one) else 403) as server:
        await assert_checks_logins(server)
        server.answer = routes()
        server.clock.advance(ms=int(consent.TRUST_S * 1000))
        assert await server.login("wrong") == [FAILED]


async def test_another_page_at_the_path_of_a_trusted_page_is_no_consent():
    async with logins(lambda one: page() if is_alice(one) else 403) as server:
        await assert_checks_logins(server)
        server.answer = lambda _: web.Response(
            text="<h1>Maintenance</h1>", content_type="text/html"
        )
        assert await server.login("wrong") == [FAILED]


async def test_a_real_user_has_only_one_failed_login_in_a_week():
    async with logins(lambda one: page() if is_alice(one) else 403) as server:
        for _ in range(7):
            assert await server.login(RIGHT) == [True]
            server.clock.advance(ms=86_400_000)
    assert sum(one.username == "alice" and not is_alice(one) for one in server.questions) == 1


@pytest.mark.parametrize(("status", "answer", "verdict"), [(403, 200, FAILED), (503, 403, True)])
async def test_a_rate_limit_does_not_answer_the_control_question(
    status, answer, verdict, monkeypatch
):
    """The limit allows one request between two pauses of the broker."""
    allowance = [1]

    async def pause(_seconds):
        allowance.append(1)

    def limited(question):
        if not allowance:
            return status
        allowance.clear()
        return page() if is_alice(question) or answer == 200 else answer

    monkeypatch.setattr(consent, "asyncio", SimpleNamespace(sleep=pause, Lock=asyncio.Lock))
    async with logins(limited) as server:
        assert await server.login(RIGHT) == [verdict]


@pytest.mark.parametrize("statuses", [[503], [429], [500], [500, 502]])
async def test_a_failed_control_question_does_not_vouch_for_a_login_page(statuses):
    answers = iter([page(), *statuses])
    async with logins(lambda _: next(answers, page())) as server:
        assert await server.login("wrong") + await server.login("wrong") == [FAILED, FAILED]


async def test_a_check_that_consents_with_a_page_may_crash_at_every_wrong_login():
    async with logins(lambda one: page() if is_alice(one) else 500) as server:
        assert await server.login(RIGHT, "wrong") == [True, FAILED]
        assert await server.login(*[RIGHT] * 10) == [True] * 10
        assert len(server.questions) == 2 + 2 + 10  # the two control questions are not repeated
        server.answer = routes()
        server.clock.advance(ms=int(consent.CRASH_TRUST_S * 1000))
        assert await server.login("wrong") == [FAILED]


async def test_a_topic_check_that_consents_with_a_page_may_crash_at_an_unknown_user():
    def answer(question):
        if question.username != "alice":
            return 500
        return page() if question.topic == "ok" else 403

    assert await allowed_topics(answer) == [True, False]


@pytest.mark.parametrize(
    "yes",
    [
        lambda: 204,
        lambda: web.Response(text="ok", content_type="text/html"),
        lambda: web.json_response(None),
        lambda: web.json_response({"admin": False}),
        lambda: web.json_response({"ok": "<yes>"}),
        lambda: web.Response(body=b"\xff[" * 3),
    ],
)
async def test_a_check_that_consents_without_a_page_gets_no_control_question(yes):
    async with logins(routes(user=lambda one: yes() if is_alice(one) else 403)) as server:
        assert await server.login(RIGHT) == [True]
        assert [one.request.path for one in server.questions].count("/user") == 1


@pytest.mark.parametrize(("status", "method"), [(308, "post"), (307, "post"), (302, "get")])
async def test_a_check_that_has_moved_still_decides(status, method):
    answer = routes(user=lambda _: redirect("/moved", status), moved=real_check)
    async with logins(answer, request_method=method) as server:
        await assert_checks_logins(server)


def redirecting(status, location, target):
    """Redirect the first request of each check, and let ``target`` answer the second."""
    return lambda one: target(one) if one.request.query else redirect(f"{location}?next", status)


@pytest.mark.parametrize("mode", ["status", "json"])
@pytest.mark.parametrize(
    ("status", "location"), [(302, "/login"), (307, "/"), (307, "/accounts/user"), (301, "/user/")]
)
async def test_a_redirect_to_a_route_that_answers_everybody_admits_nobody(status, location, mode):
    answer = redirecting(status, location, lambda _: web.json_response({"ok": True}))
    async with logins(answer, request_method="post", response_mode=mode) as server:
        assert await server.login(RIGHT, "wrong") == [FAILED, FAILED]


@pytest.mark.parametrize("location", ["/user/", "/pt-br/user/"])
async def test_a_redirect_that_adds_a_slash_or_a_language_needs_no_control_question(location):
    async with logins(redirecting(307, location, real_check), request_method="post") as server:
        assert await server.login(RIGHT) == [True]
        assert all(map(is_alice, server.questions))


async def test_a_redirect_to_a_403_is_a_denial():
    answer = routes(acl=lambda one: 200 if one.topic == "ok" else redirect("/no"), no=403)
    assert await allowed_topics(answer) == [True, False]


# ----------------------------------------------------------------------------------- bodies


@pytest.mark.parametrize("mode", ["status", "json"])
@pytest.mark.parametrize("content_type", ["application/json", "text/html"])
@pytest.mark.parametrize(
    "no",
    [
        "false",
        "False\n",
        '"false"',
        '{"ok": false}',
        '{"OK": "False"}',
        '{"ok": 0}',
        '{"ok": null}',
        '{"ok": "no"}',
    ],
)
async def test_a_refusal_in_the_body_is_no_consent(mode, content_type, no):
    def answer(question):
        if is_alice(question):
            return web.json_response({"ok": "true"})
        return web.Response(text=no, content_type=content_type)

    async with logins(answer, response_mode=mode) as server:
        await assert_checks_logins(server)


@pytest.mark.promise("P13")
@pytest.mark.parametrize(
    "unreadable",
    [
        page,
        lambda: 204,
        lambda: web.json_response(True),
        lambda: web.Response(text="{", content_type="application/json"),
    ],
)
async def test_an_answer_that_is_no_json_object_is_a_failure_without_the_password(
    unreadable, caplog
):
    async with logins(lambda _: unreadable(), response_mode="json", params_mode="form") as server:
        assert await server.login(RIGHT) == [FAILED]
    assert "the access server fails (its answer" in caplog.text
    assert RIGHT not in caplog.text


class BanList(UserAuthHttpPlugin):
    async def authenticate(self, *, session):
        async with self.http.get(self.get_url("/banned"), json={"password": session.password}) as r:
            return await r.content.read() == b"false"


async def test_a_subclass_may_give_the_body_another_meaning():
    async with logins(lambda one: web.json_response(one.password != RIGHT), BanList) as server:
        await assert_checks_logins(server)


# ---------------------------------------------------------------------------------- cookies


def web_session(question):
    """Admit alice and her browser. The redirect keeps her cookie in use during other logins."""
    request = question.request
    if is_alice(question) and request.path == "/user":
        return redirect("/again", 307, {"Set-Cookie": "session=alice"})
    if request.path == "/user":
        return redirect("/again", 307)
    return 200 if "session" in request.cookies else 403


class Configured(UserAuthHttpPlugin):
    """A subclass that leaves the check alone."""


@pytest.mark.parametrize("kind", [UserAuthHttpPlugin, Configured])
async def test_the_cookie_of_a_login_admits_neither_a_later_nor_a_concurrent_client(kind):
    async with logins(web_session, kind) as server:
        await assert_checks_logins(server)
        assert await server.login(*[RIGHT, "wrong"] * 20) == [True, False] * 20


class LogsInLazily(UserAuthHttpPlugin):
    has_logged_in = False

    async def log_in(self):
        if not self.has_logged_in:
            self.has_logged_in = True
            (await self.http.get(self.get_url("/service"))).release()

    async def authenticate(self, *, session):
        await self.log_in()
        return await super().authenticate(session=session)


@pytest.mark.parametrize("kind", [UserAuthHttpPlugin, LogsInLazily])
async def test_a_program_may_log_in_at_the_server_with_a_cookie(kind):
    answer = routes(
        service=lambda _: web.Response(headers={"Set-Cookie": "service=1"}),
        user=lambda one: real_check(one) if "service" in one.request.cookies else 401,
    )
    async with logins(answer, kind) as server:
        if kind is UserAuthHttpPlugin:
            (await server.plugin.http.get(server.plugin.get_url("/service"))).release()
        await assert_checks_logins(server)


# --------------------------------------------------------------------------- missing routes


@pytest.mark.parametrize("status", [404, 405])
@pytest.mark.parametrize("mode", list(ResponseMode))
async def test_a_missing_route_is_a_denial_that_is_logged_once_an_hour(status, mode, caplog):
    async with logins(lambda _: status, response_mode=mode) as server:
        for pause_ms, lines in [(0, 1), (3_599_000, 1), (2000, 2)]:
            server.clock.advance(ms=pause_ms)
            assert await server.login(RIGHT, RIGHT) == [False, False]
            assert caplog.text.count(f"the access server answers {status}") == lines
    assert "UserAuthHttpPlugin" in caplog.text
    assert RIGHT not in caplog.text


@pytest.mark.parametrize("statuses", [(404, 503), (503, 404)])
async def test_the_warnings_of_a_failure_and_a_missing_route_have_separate_timers(statuses, caplog):
    async with logins(None) as server:
        for status in statuses:
            server.answer = lambda _, status=status: status
            await server.login(RIGHT)
    assert caplog.text.count("the access server fails") == 1
    assert caplog.text.count("the access server answers 404") == 1


@pytest.mark.parametrize(("status", "lines"), [(403, 0), (404, 1)])
async def test_the_log_tells_a_missing_route_from_a_forbidden_topic(status, lines, caplog):
    assert await allowed_topics(lambda _: status) == [False, False]
    assert caplog.text.count("the access server answers") == lines


async def test_a_404_that_a_subclass_accepts_is_not_logged_as_a_denial(caplog):
    class Guests(UserAuthHttpPlugin):
        async def _send_request(self, url, payload):
            async with self.http.post(url, json=payload) as response:
                return response.status == 404

    async with logins(lambda _: 404, Guests) as server:
        assert await server.login(RIGHT) == [True]
    assert "the access server answers" not in caplog.text
