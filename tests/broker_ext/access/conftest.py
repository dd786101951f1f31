"""Each test runs in a folder of its own, so that configurations can name files as operators do."""

import asyncio

import pytest
import uvloop

from tests.broker_ext.access.deployment import Authority


def pytest_asyncio_loop_factories(config, item):  # noqa: ARG001
    """Run test_certificates on uvloop too: `serve` uses uvloop, whose sockets and TLS differ."""
    loops = {"asyncio": asyncio.new_event_loop}
    if item.path.stem == "test_certificates":
        loops["uvloop"] = uvloop.new_event_loop
    return loops


@pytest.fixture(autouse=True)
def _in_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def ca():
    """Write ca.crt, an empty ca.crl, and server.crt with server.key for localhost."""
    authority = Authority("ca")
    authority.issue("server")
    authority.revoke()
    return authority
