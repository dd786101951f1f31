"""The commands on the dashboard and in the log work as printed, in a shell in any folder."""

import logging

import pytest

from broker_ext import DurableBroker
from broker_ext.system.command_lines import COMMAND, located
from broker_ext.testing import BackgroundBroker
from tests.broker_ext.admin.dashboard import Page, link_to
from tests.support.device import Device
from tests.support.manual import sh
from tests.support.ports import free_port

CODES = "return [...document.querySelectorAll('code')].map((one) => one.textContent)"


@pytest.mark.parametrize(
    ("text", "completed"),
    [
        ("see `amqtt-durable problems`.", "see `amqtt-durable problems --data '/a b'`."),
        ("`amqtt-durable forget 'a`b'`", "`amqtt-durable forget 'a`b' --data '/a b'`"),
        ("`amqtt-durable docs logins`", None),
        ("`amqtt-durable passwd passwd USER`", None),
        ("`amqtt-durable subscribe a --data DATA/shard-0`", None),
    ],
)
def test_only_a_command_that_needs_the_directory_gets_it(text, completed):
    assert located(text, "/a b") == (completed or text)


def test_the_log_names_no_directory_if_two_brokers_share_a_process(tmp_path, caplog):
    log = logging.getLogger("amqtt_durable")
    with BackgroundBroker(data=tmp_path):
        log.warning("one: `amqtt-durable %s`", "health")
        with BackgroundBroker():
            log.warning("two: `amqtt-durable health`")
    log.warning("none: `amqtt-durable health`")
    assert [one for one in caplog.messages if "health" in one] == [
        f"one: `amqtt-durable health --data {tmp_path}`",
        "two: `amqtt-durable health`",
        "none: `amqtt-durable health`",
    ]


def test_each_printed_command_reaches_a_broker_with_its_own_data(
    tmp_path, monkeypatch, caplog, chromium
):
    monkeypatch.chdir(tmp_path)
    data, hook = tmp_path / "site's data", f"http://127.0.0.1:{free_port()}/"
    sinks = {"erp": {"type": "webhook", "url": hook, "filters": ["orders/#"]}}
    with BackgroundBroker(data=data, sinks=sinks) as running:
        running.handler("removed", "orders/#")(lambda _: None)
        running.handlers_idle()
        with Device(running.port, "meter") as meter:
            meter.subscribe("orders/#")
        running.publish("orders/1", "for the webhook")
    application, known = DurableBroker(), {}
    application.handler("bills", "bills/#")(lambda _: known["customer_no"])
    application.handler("readings", "sensors/#", reject_on=KeyError)(lambda _: known["unit"])
    admin = {"bind": f"127.0.0.1:{free_port()}"}
    with BackgroundBroker.of(application, data=data, admin=admin, retain_for="1d") as running:
        with Device(running.port, "meter", clean=True) as meter:  # the log warns of its loss
            meter.deliver("sensors/1", *["n/a"] * 25)
            meter.deliver("bills/1", "1")
            meter.deliver("orders/2", "for the removed handler")
        running.handlers_idle(raise_errors=False)
        page, url = Page(chromium), running.plugin.admin_listener.url
        chromium.get(link_to(url, (data / "admin.token").read_text().strip()))
        printed = set()
        for fragment, *awaited in (
            ("#overview", "outbox show", "outbox reissue"),
            ("#delivery", "outbox discard", "Last exception: KeyError: 'customer_no'"),
            ("#message/sensors%2F1", "outbox"),
            ("#session/%24sink%2Ferp", "This is a parked backlog."),
            ("#users", "amqtt-durable passwd"),
            ("#session/%24inline%2Fbills", "outbox show"),
        ):
            page.go(fragment)
            for text in awaited:
                page.shows(text)
            assert "`" not in page.text("body")
            printed |= {one for one in page.script(CODES) if one.startswith("amqtt-durable ")}
        chromium.get("about:blank")
        logged = set(COMMAND.findall(caplog.text))
        assert any(one.startswith("amqtt-durable history --data") for one in logged)
        known.update(customer_no=1, unit=1)  # the operator has corrected the handlers
        for command in sorted(printed | logged, key=lambda one: ("show" not in one, one)):
            sh(command, typed="a password\n" * 2)
