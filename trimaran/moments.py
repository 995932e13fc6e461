"""Parses dates and times as people type them."""

from __future__ import annotations

import re
from datetime import datetime, time, timedelta
from typing import Final

from trimaran.errors import TrimaranError, usage_error

_HINT: Final = (
    "Write it like 2027-01-05, '2027-01-05 14:00', '5 Jan 14:00 +0100', yesterday or '3 hours ago'."
)
_CHARS_MAX: Final = 100


def parse_moment(given: str | datetime, *, to_end: bool = False) -> datetime:
    """Return the start of a typed day, minute or second, or with `to_end` its end. Raises `UsageError`.

    A time without a zone is local. A weekday, or a date without a year, is the latest one in the past.
    """
    if isinstance(given, datetime):
        return given
    text = " ".join(given.split())
    moment, period = _only_reading(text)
    if period == "day":
        return datetime.combine(moment, time.max if to_end else time.min, moment.tzinfo)
    if not moment.microsecond and moment.timestamp() != moment.replace(fold=1).timestamp():
        raise _ambiguous(text, "the clocks were changed then")
    if to_end and not moment.microsecond:
        has_seconds = moment.second or re.search(r"\d:\d\d:\d\d", text)
        moment += timedelta(seconds=1 if has_seconds else 60, microseconds=-1)
    return moment


def _only_reading(text: str) -> tuple[datetime, str]:
    """Return the moment that a text means in every country, and whether it names a "day" or a "time"."""
    from dateparser.date import DateDataParser  # noqa: PLC0415 - the import takes 0.15 s

    settings = {
        "PARSERS": ["relative-time", "absolute-time"],
        "PREFER_DATES_FROM": "past",
        "RETURN_TIME_AS_PERIOD": True,
        "RELATIVE_BASE": datetime.now(),  # noqa: DTZ005
        "TIMEZONE": "UTC",  # A time without a zone stays naive. The default fails for a POSIX value of TZ.
    }
    readings = set()
    for order in ("DMY", "MDY", "YMD") if len(text) <= _CHARS_MAX else ():
        found = DateDataParser(["en"], settings=settings | {"DATE_ORDER": order}).get_date_data(text)
        if found.date_obj is not None and found.date_obj.year >= 1970:
            readings.add((found.date_obj, found.period))
    if not readings:
        raise usage_error(f"“{text[:_CHARS_MAX]}” is not a date or a time.", _HINT)
    (moment, period), *others = readings
    if others or re.fullmatch(r"\d+\.\d+\.?", text):
        raise _ambiguous(text, "its numbers can be read in several ways")
    if period in ("month", "year"):
        raise _ambiguous(text, "it names no day")
    if moment.tzinfo and not re.search(r"(\dz|utc|gmt|[+-][\d:]+)$", text, re.IGNORECASE):
        raise _ambiguous(text, "several time zones can have the same abbreviation")
    return moment, period


def _ambiguous(text: str, why: str) -> TrimaranError:
    return usage_error(f"“{text}” is ambiguous, because {why}.", _HINT)
