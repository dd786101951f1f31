"""The times that operators type."""

import time
from datetime import UTC, datetime

import pytest
import typer

from broker_ext.cli.times import local_moment, utc_moment
from storage.system.timeline import iso_date

pytestmark = pytest.mark.skipif(not hasattr(time, "tzset"), reason="the zone cannot be set")


@pytest.fixture(autouse=True)
def _in_berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-12-30 14:00", "2026-12-30T13:00:00.000Z"),
        ("2026-07-30T9:05", "2026-07-30T07:05:00.000Z"),
        ("2026-12-30", "2026-12-29T23:00:00.000Z"),
        ("2026-12-30 14:00:01,007", "2026-12-30T13:00:01.007Z"),
        ("2026-12-30 14:00:00 UTC", "2026-12-30T14:00:00.000Z"),
        ("2026-12-30T14:00:00.001Z", "2026-12-30T14:00:00.001Z"),
        ("2026-12-30 14:00 -05:00", "2026-12-30T19:00:00.000Z"),
        ("2026-12-30T14:00+0530", "2026-12-30T08:30:00.000Z"),
        ("2026-10-25 02:30 CEST", "2026-10-25T00:30:00.000Z"),
        ("2026-10-25 02:30 CET", "2026-10-25T01:30:00.000Z"),
        ("20261230T1400Z", "2026-12-30T14:00:00.000Z"),
        ("1960-01-01", "1970-01-01T00:00:00.001Z"),
    ],
)
def test_a_time_is_local_unless_it_names_a_zone(text, expected):
    assert iso_date(local_moment(text)) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("31 Dec, 14:00:05 GMT", "2026-12-31T14:00:05.000Z"),
        ("31 Dec, 14:00:05 GMT+0", "2026-12-31T14:00:05.000Z"),
        ("31 Dec at 14:00:05 GMT-5", "2026-12-31T19:00:05.000Z"),
        ("1 Jan, 03:00:00 GMT+5:30", "2026-12-31T21:30:00.000Z"),
        ("3 Sept, 14:00:05", "2026-09-03T12:00:05.000Z"),
        ("2026-12-31 14:00:00 CET (2026-12-31 13:00:00 UTC, 9 h ago)", "2026-12-31T13:00:00.000Z"),
        ("2026-12-31 14:00:00 +03", "2026-12-31T11:00:00.000Z"),
        ("1.5 h ago", "2026-12-31T20:30:00.000Z"),
        ("5 min", "2026-12-31T21:55:00.000Z"),
    ],
)
def test_the_times_of_the_dashboard_and_the_commands_can_be_pasted(monkeypatch, text, expected):
    monkeypatch.setattr(time, "time", datetime(2026, 12, 31, 22, tzinfo=UTC).timestamp)
    assert iso_date(local_moment(text)) == expected


def test_trace_reads_a_time_without_a_zone_as_utc():
    assert iso_date(utc_moment("2026-12-30T14:00")) == "2026-12-30T14:00:00.000Z"


def test_a_time_without_a_date_is_of_today():
    before, parsed, after = datetime.now(UTC), local_moment("8:30 UTC"), datetime.now(UTC)
    assert iso_date(parsed) in {f"{day.date()}T08:30:00.000Z" for day in (before, after)}


@pytest.mark.parametrize("text", ["2h", "120min", "2h ago", "2 hours ago", "7200 seconds"])
def test_an_age_counts_back_from_now(text):
    before, parsed, after = time.time(), local_moment(text), time.time()
    assert before - 0.001 <= parsed / 1000 + 7200 <= after + 0.001


@pytest.mark.parametrize(
    "text",
    [
        "",
        "null",
        "2",
        "2M",
        "-2h",
        "25:00",
        "2026-13-01",
        "2:00 pm",
        "31 Feb, 14:00",
        "30 Dec 2026",
        "30 Dec, 2026",
        "30 Dec 2026 14:00",
        "30 Dec 21",
        "3 Foo, 14:00",
        "14:00 Europe",
        "9" * 400 + "d",
    ],
)
def test_anything_else_is_refused(text):
    with pytest.raises(typer.BadParameter, match="is not a time such as"):
        local_moment(text)
