"""The expiry of a listener's certificate and CRL: in health, metrics and the log."""

import asyncio
import datetime as dt
from pathlib import Path

import aiohttp
import pytest

from broker_ext.access.expiry import Validity
from broker_ext.admin.client import readiness
from tests.broker_ext.access.deployment import DAY, MTLS, TLS, deployed, read, write


def with_tls(**options):
    access = {"listeners": {"default": MTLS | {"crl_file": "ca.crl"}}}
    return deployed({"default": TLS}, access, **options)


async def states():
    health = await asyncio.to_thread(readiness, Path("data"))
    assert health["ready"], "a restart would not help"
    by_name = {check["name"]: check["state"] for check in health["checks"]}
    return by_name["listeners"], by_name["certificates"]


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["certificate", "CRL"])
@pytest.mark.parametrize(("days", "listeners"), [(13, "ok"), (-1, "warning")])
async def test_an_expiry_is_reported_until_a_renewal_is_loaded(ca, caplog, kind, days, listeners):
    def renew(valid_for):
        if kind == "CRL":
            ca.revoke(valid_for=valid_for)
        else:
            ca.issue("server", valid_for=valid_for)

    renew(days * DAY)
    async with with_tls(admin={"bind": "127.0.0.1:0"}) as broker:
        assert f"the {kind} of listener 'default' expire" in caplog.text
        url = f"{broker.plugin.admin_listener.url}/metrics"
        async with aiohttp.request("GET", url) as answer:
            assert f'tls_renewal_due{{kind="{kind}",listener="default"}} 1' in await answer.text()
        renew(15 * DAY)
        assert await states() == (listeners, "warning")
        await broker.reload()
        assert await states() == ("ok", "ok")


async def test_the_expiry_is_found_in_a_file_with_key_certificate_and_chain(ca):
    ca.issue("server", valid_for=-DAY)
    write("server.crt", read("server.key") + read("server.crt") + read("ca.crt"))
    async with with_tls():
        assert await states() == ("warning", "warning")


def test_a_daily_crl_needs_renewal_only_in_its_last_hours():
    begins = dt.datetime.fromtimestamp(0, dt.UTC)
    daily = Validity("CRL", begins, begins + DAY)
    assert [daily.needs_renewal(hour * 3_600_000) for hour in (1, 17, 19)] == [False, False, True]
