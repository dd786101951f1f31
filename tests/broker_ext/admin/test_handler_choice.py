"""The command line and the dashboard say why a process has a handler, and which version waits."""

import pytest

from tests.broker_ext.admin.dashboard import Page, link_to
from tests.broker_ext.attach.network import ADMIN_TOKEN, Site, started
from tests.support.processes import run

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


@pytest.fixture
def sentences(site):
    """What an operator has to read while a canary waits beside production."""
    with site.serving():
        production, canary = site.program(), site.program()
        production.handler("app", "s/#")(print)
        canary.handler("app", "s/1")(print)
        with started(production), started(canary):
            own, other = site.ask("outbox_backlog")[0]["handler"]["versions"]
            yield (
                f"Version {own} has the handler, because version {other} has as many processes",
                f"Version {other} waits with 1 process",
            )


def test_outbox_backlog_explains_the_choice(site, sentences):
    printed = run("outbox", "backlog", "--data", str(site.folder / "data")).out
    assert [one for one in sentences if one not in printed] == []


def test_the_dashboard_explains_the_choice(site, sentences, chromium):
    chromium.get(link_to(site.url, ADMIN_TOKEN))
    for sentence in sentences:
        Page(chromium).shows(sentence, "section:has(#handlers)")
    chromium.get("about:blank")
