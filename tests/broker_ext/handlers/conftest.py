"""The tests that ``add`` a handler run twice: embedded, and in an attached program."""

import pytest

from tests.broker_ext.inline.conftest import data_directory  # noqa: F401 - a fixture
from tests.broker_ext.inline.programs import Mode, add

QUICK = {"test_answers", "test_lists"}
"""The other modules run attached only among the campaigns."""
EMBEDDED_ONLY = {
    # they count log lines, which both processes write
    "test_failures_are_logged_once_a_minute_and_warned_of",
    "test_only_log_exceptions_puts_the_whole_exception_into_the_log",
    # they look into the broker right after a call, before its reply can arrive
    "test_an_outage_leaves_the_backlog_in_the_history",
    "test_retries_and_dead_letters_release_their_reserved_bytes",
}


def pytest_generate_tests(metafunc):
    has_broker = {"broker", "durable_broker"} & set(metafunc.fixturenames)
    adds = has_broker or {"add", "running"} & set(metafunc.function.__code__.co_names)
    if getattr(metafunc.module, "add", None) is not add or not adds:
        return
    if metafunc.function.__name__ not in EMBEDDED_ONLY:
        marks = [] if metafunc.definition.path.stem in QUICK else [pytest.mark.campaign]
        embedded = pytest.param("embedded", id=pytest.HIDDEN_PARAM)
        metafunc.parametrize(
            "mode", [embedded, pytest.param("attached", marks=marks)], indirect=True
        )


@pytest.fixture(autouse=True)
def mode(request, monkeypatch):
    monkeypatch.setattr(Mode, "is_attached", getattr(request, "param", "") == "attached")
    # Both modes then end a removed filter alike. attach/test_canaries.py tests the time before.
    monkeypatch.setattr("broker_ext.attach.broker_side.kept_filters.DEPLOY_S", 0)
