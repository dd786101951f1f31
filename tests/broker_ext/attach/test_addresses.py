"""A program finds its broker behind dead addresses, standbys and a proxy that fails for once."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from broker_ext import DurableBroker, StoreUnavailable
from broker_ext.attach.program_side import dialling, url
from broker_ext.attach.program_side.dialling import NameDialler
from storage.system.forks import CLOSED_IN_CHILD
from tests.broker_ext.attach.network import started
from tests.broker_ext.attach.relay import Relay, answering, silent_port
from tests.support.waiting import until, wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

NAME = "http+insecure://broker.test"
BAD_GATEWAY = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n"


@pytest.fixture
def ports(monkeypatch):
    """The addresses of broker.test in the resolver's order, as ports of loopback."""
    listed, resolve = [], socket.getaddrinfo

    def resolved(host, port, *more, **options):
        names = [("127.0.0.1", one) for one in listed] if host == "broker.test" else [(host, port)]
        return [row for name in names for row in resolve(*name, *more, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolved)
    return listed


@pytest.fixture(params=["blocking", "awaited"])
def publish(request):
    async def awaited(program):
        await program.publish("t", "")

    if request.param == "awaited":
        return lambda program: asyncio.run(awaited(program))
    return lambda program: program.publish_blocking("t", "")


@pytest.mark.linux("a full backlog drops each SYN")
def test_silent_addresses_do_not_use_up_the_time(site, ports, publish, monkeypatch):
    monkeypatch.setattr(dialling, "NEXT_ADDRESS_S", 0.01)
    monkeypatch.setattr(url, "CONNECT_S", 3600)
    with site.serving(), silent_port() as first, silent_port() as second:
        ports += first, second, urlsplit(site.url).port
        publish(DurableBroker(attach=NAME))


@pytest.mark.linux("a full backlog drops each SYN")
def test_the_address_that_has_answered_is_tried_first(ports, monkeypatch):
    with silent_port() as silent, socket.create_server(("127.0.0.1", 0)) as server:
        ports += silent, server.getsockname()[1]
        dialler = NameDialler("broker.test", 80)
        for head_start_s in 0.01, 3600:
            monkeypatch.setattr(dialling, "NEXT_ADDRESS_S", head_start_s)
            dialler.dial(20, ExitStack()).close()
        del ports[1]  # the name has moved, and no memory outlasts that
        with pytest.raises(TimeoutError):
            dialler.dial(0.05, ExitStack())


@pytest.mark.main_path
@pytest.mark.promise("P26m")
@pytest.mark.parametrize("form", ["one name", "two URLs"])
def test_a_program_passes_a_standby_and_stays_with_the_owner(site, ports, form):
    with site.serving(), answering(503, "this node is a standby") as standby:
        ports += standby.server_port, urlsplit(site.url).port
        program = DurableBroker(attach=NAME if form == "one name" else f"{standby.url},{site.url}")
        program.publish_blocking("t", "")
        with started(program):
            assert len(standby.requests) == 1


def test_a_url_that_has_failed_goes_last_although_none_has_succeeded(site, monkeypatch):
    """Otherwise three silent nodes would use up the time of each attempt to attach."""
    monkeypatch.setattr("broker_ext.attach.program_side.program.REPLY_S", 1.5)
    monkeypatch.setattr(url, "UPGRADE_S", 0.4)
    with site.serving(), socket.create_server(("127.0.0.1", 0)) as frozen:
        urls = [f"http://127.0.0.1:{frozen.getsockname()[1]}"] * 4 + [site.url]
        with started(DurableBroker(attach=",".join(urls))):
            pass


@pytest.mark.parametrize("answer", [BAD_GATEWAY, b""], ids=["502", "closed"])
def test_a_call_is_repeated_twice_if_its_new_connection_is_dropped(site, publish, answer):
    with site.serving(), Relay(site.url) as relay:
        relay.first_answers += [answer] * 5
        with pytest.raises(StoreUnavailable):
            publish(DurableBroker(attach=relay.url))
        assert len(relay.first_answers) == 2
        publish(DurableBroker(attach=relay.url))


@pytest.mark.usefixtures("site")
def test_the_upgrade_has_a_user_agent(publish):
    """Managed firewalls refuse a request without one."""
    with answering(403) as firewall, pytest.raises(RuntimeError, match="HTTP 403"):
        publish(DurableBroker(attach=firewall.url))
    (headers,) = firewall.requests
    assert headers["User-Agent"].startswith("amqtt-durable/")


def test_a_burst_of_first_calls_stays_below_the_limit_of_connections_without_a_token(
    site, monkeypatch
):
    monkeypatch.setattr("broker_ext.admin.routes.CONNECTIONS_MAX", 10)
    monkeypatch.setattr("broker_ext.attach.program_side.remote.REPEATS_MAX", 0)
    monkeypatch.setattr(url, "UPGRADES_MAX", 3)
    monkeypatch.setattr(url, "UPGRADE_S", 20)
    with site.serving(), Relay(site.url) as relay, ThreadPoolExecutor(15) as threads:
        relay.up.clear()
        calls = threads.map(DurableBroker(attach=relay.url).publish_blocking, ["t"] * 15)
        wait_until(lambda: len(relay.ends) >= 3)
        threading.Event().wait(0.2)
        upgrades = len(relay.ends)
        relay.heal()
        assert (upgrades, len(list(calls))) == (3, 15)


async def test_a_hanging_resolver_keeps_no_process_alive_and_leaves_no_socket(monkeypatch):
    resolve, threads, may_answer = socket.getaddrinfo, [], threading.Event()

    def resolve_late(*arguments, **options):
        threads.append(threading.current_thread())
        may_answer.wait()
        return resolve(*arguments, **options)

    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setattr(socket, "getaddrinfo", resolve_late)
        dialler, earlier = NameDialler(*server.getsockname()), set(CLOSED_IN_CHILD)
        dialling = asyncio.create_task(dialler.dial_in_loop(20, ExitStack()))
        await until(lambda: threads)
        dialling.cancel()
        await asyncio.wait([dialling])
        may_answer.set()
        await until(lambda: not threads[0].is_alive())
        await until(lambda: all(one.fileno() < 0 for one in set(CLOSED_IN_CHILD) - earlier))
    assert threads[0].daemon
