"""Dates and times as people type them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import datetime, timedelta

import pytest

from trimaran.errors import UsageError
from trimaran.formatting import format_time
from trimaran.moments import parse_moment


@pytest.fixture(autouse=True)
def berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "start", "seconds"),
    [
        ("2025-01-05", "2025-01-04T23:00Z", 86_400),
        ("\u00a05  January 2025 ", "2025-01-04T23:00Z", 86_400),
        ("13/01/2025", "2025-01-12T23:00Z", 86_400),
        ("2025-07-05 2pm", "2025-07-05T12:00Z", 60),
        ("2025-01-05T14:00:00Z", "2025-01-05T14:00Z", 1),
        ("5 Jan 2025 14:00 -0500", "2025-01-05T19:00Z", 60),
        ("2025-01-05T14:00:00.123Z", "2025-01-05T14:00:00.123Z", 0),
    ],
)
def test_a_day_a_minute_and_a_second_have_a_start_and_an_end(text: str, start: str, seconds: int) -> None:
    first, last = parse_moment(text).timestamp(), parse_moment(text, to_end=True).timestamp()
    assert (first, round(last - first)) == (datetime.fromisoformat(start).timestamp(), seconds)


def test_the_time_that_log_shows_includes_its_version() -> None:
    moment = datetime.fromisoformat("2025-03-04T10:20:30Z")
    assert 0 < parse_moment(format_time(moment), to_end=True).timestamp() - moment.timestamp() < 60


def test_relative_times_are_in_the_past() -> None:
    before = datetime.now().astimezone().date()
    yesterday = parse_moment("yesterday").date()
    assert yesterday + timedelta(1) in (before, datetime.now().astimezone().date())
    assert parse_moment("last Tuesday").weekday() == 1
    assert parse_moment("3 hours ago").timestamp() < time.time() - 3600


@pytest.mark.parametrize(
    "text",
    ["01/02/2025", "5.1.2025", "05.01.", "7", "2025", "January", "5 Jan 2025 14:00 CST", "2025-10-26 02:30"],
)
def test_ambiguous_times_are_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="ambiguous"):
        parse_moment(text)


@pytest.mark.parametrize(
    "text", ["", "stable", "2025-02-30", "1 Jan 0001", pytest.param("1 " * 10_000, id="long")]
)
def test_other_text_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="not a date"):
        parse_moment(text)
