"""Shards run under `serve`, so the sockets that they pass on are tested on its loop."""

import asyncio

import uvloop


def pytest_asyncio_loop_factories(config, item):  # noqa: ARG001
    if item.path.stem in {"test_client_routing", "test_standby_relay"}:
        return {"uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}
