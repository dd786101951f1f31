"""Addresses, the ``cluster`` section, and which limits a new owner uses."""

import re
import socket
from pathlib import Path

import pytest
from typer.testing import CliRunner

import broker_ext
from broker_ext.cli import app
from broker_ext.cluster import address
from broker_ext.cluster.node import check
from broker_ext.config.settings import read_settings
from storage.log.jetstream import Subjects
from tests.broker_ext.cluster.fleet import KEEP_ALIVE_S
from tests.broker_ext.cluster.hosts import generated
from tests.broker_ext.cluster.steps import take_over
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def _resolver(monkeypatch):
    resolve = socket.getaddrinfo

    def look_up(host, *rest, **named):
        known = {"own.test": "127.0.1.1", "localhost": "127.0.0.1"}
        return resolve(known.get(host, host), *rest[:3], **named, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.mark.usefixtures("_resolver")
def test_a_host_name_that_resolves_to_loopback_locally_is_announced_by_name():
    assert address.hosts("own.test", []) == ("", "own.test")
    assert address.hosts("localhost", []) == ("127.0.0.1", "127.0.0.1")


def test_a_routable_address_is_announced_in_preference_to_loopback(monkeypatch):
    monkeypatch.setattr(address, "_sources", lambda _: ["127.0.0.1", "::1", "192.0.2.1"])
    assert address.hosts("", []) == ("192.0.2.1", "192.0.2.1")
    assert address.hosts("::", []) == ("::", "192.0.2.1")


@pytest.mark.usefixtures("_resolver")
async def test_an_unresolvable_first_server_is_skipped(trio):
    servers = ["tls://gone.test", f"tls://{trio[1].name}", f"tls://{trio[2].name}"]
    assert address.hosts("", servers) == ("127.0.0.1", "127.0.0.1")
    log = await trio[0].connect_to_log(servers=servers)
    await until(lambda: len(log.links.clients()) == 2, timeout_s=60)
    await log.close()


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"log_name": "a.b"}, "log_name"),
        ({"log_max_age": 0}, "log_max_age"),
        ({"log_max_bytes": "1MiB"}, "at least 134217728"),
        ({"cert_file": "x"}, "key_file"),
        ({"address": "a:70000"}, "port"),
        ({"servers": ["nats://user:sec/ret@a"]}, "^(?!.*sec).*percent-encoded"),
    ],
)
def test_a_bad_option_is_named(given, told):
    with pytest.raises(ValueError, match=told):
        check(read_settings({"cluster": {"servers": ["a"], "name": "a"} | given}))


@pytest.mark.parametrize("hosts", [["a", "b"], ["a", "b", "A"], ["a", "b", "../c"]])
def test_cluster_init_refuses_bad_hosts_and_writes_nothing(hosts, tmp_path):
    assert CliRunner().invoke(app, ["cluster-init", str(tmp_path), *hosts]).exit_code
    assert not list(tmp_path.iterdir())


def test_cluster_init_overwrites_no_keys_and_keeps_them_private(idle):
    key = idle[0].folder / "node.key"
    before = key.read_bytes()
    names = [host.name for host in idle]
    assert CliRunner().invoke(app, ["cluster-init", str(key.parents[1]), *names]).exit_code
    assert (key.read_bytes(), key.stat().st_mode & 0o077) == (before, 0)


@pytest.mark.parametrize(
    ("loose", "strict"),
    [
        ({}, {"max_messages": 5}),
        ({"max_age": "2h"}, {"max_age": "1h"}),
        ({}, {"max_bytes": 999}),
        ({"max_bytes": 1001}, {}),
        ({"max_bytes": 0}, {"max_bytes": 5000}),
        ({"retain_for": "1h"}, {}),
        ({}, {"filters": {"a/#": {"keep": "latest"}}}),
    ],
)
def test_the_looser_limit_holds_until_its_own_node_is_reconfigured(loose, strict):
    _, limits = take_over("c", strict, {})
    for node, options in (("a", loose), ("b", strict), ("c", strict)):
        settings, limits = take_over(node, options, limits)
        assert settings == read_settings(loose)
    assert take_over("a", strict, limits)[0] == read_settings(strict)
    assert take_over("b", strict, limits, a=strict)[0] == read_settings(strict)


def test_the_manual_lists_every_nats_subject_that_a_node_uses():
    page = (Path(broker_ext.__file__).parent / "docs" / "cluster.md").read_text()
    subjects = Subjects("NAME")
    wanted = {*subjects.published, *subjects.subscribed}
    assert wanted <= set(re.findall(r"`([^`\n]+)`", page))


@pytest.mark.parametrize("flags", [[], ["--shards", "2"]])
def test_generated_files_bind_both_families_and_let_devices_notice_a_vanished_host(tmp_path, flags):
    binds = {"a.test": ":8883", "192.0.2.1": "192.0.2.1:8883", "2001:db8::1": "[2001:db8::1]:8883"}
    with generated(tmp_path, list(binds), *flags) as hosts:
        for host in hosts:
            with host.config() as (config, options):
                assert config["listeners"]["default"]["bind"] == binds[host.name]
                assert read_settings(options).will_recovery_delay_s > 2 * KEEP_ALIVE_S
