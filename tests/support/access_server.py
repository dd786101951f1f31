"""A mock of the server behind amqtt's HTTP plugins."""

import inspect
from contextlib import asynccontextmanager
from types import SimpleNamespace

from aiohttp import test_utils, web

RECEIVE, PUBLISH, SUBSCRIBE = 1, 2, 4
"""The values of a question's ``acc``."""


@asynccontextmanager
async def access_server(answer):
    """Yield the server, which has ``port``, ``questions`` and the replaceable ``answer``.

    answer: a function of a question, which returns a status or a response. The question has the
        plugin's fields and the HTTP ``request`` as attributes.
    """
    mock = SimpleNamespace(answer=answer, questions=[])

    async def respond(request):
        fields = await request.json() if request.can_read_body else request.query
        question = SimpleNamespace(request=request, **fields)
        mock.questions.append(question)
        response = mock.answer(question)
        if inspect.isawaitable(response):
            response = await response
        return web.Response(status=response) if isinstance(response, int) else response

    async with test_utils.RawTestServer(respond) as server:
        mock.port = server.port
        yield mock


@asynccontextmanager
async def http_plugin(kind, server, **options):
    """Yield an HTTP plugin without a broker. The default ``response_mode`` is ``status``."""
    # aiohttp keeps cookies only for a host with a name
    options = {"host": "localhost", "port": server.port, "response_mode": "status"} | options
    plugin = kind(SimpleNamespace(config=kind.Config(**options)))
    async with plugin.http:
        yield plugin
