"""Text for sizes, rates, durations and counts, and names that are safe to print. `peer/page/static/format.js` has the same for the page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime


def format_size(size_bytes: float) -> str:
    """`1.4 GiB`"""
    unit = sum(size_bytes >= 1024**power for power in (1, 2, 3, 4))
    return f"{size_bytes / 1024**unit:.1f} {' KMGT'[unit]}iB" if unit else f"{size_bytes:.0f} B"


def format_rate(bytes_per_second: float) -> str:
    """`1.4 MiB/s`"""
    return f"{format_size(bytes_per_second)}/s"


def format_count(count: int, noun: str) -> str:
    """`1 piece`, `20 pieces`"""
    return f"{count} {noun}{'s' * (count != 1)}"


def format_duration(seconds: float | None) -> str:
    """`1:02:03` or `4:05`; `-` when the duration is unknown or longer than 99 hours."""
    if seconds is None or seconds < 0 or seconds > 99 * 3600:
        return "-"
    minutes, second = divmod(round(seconds), 60)
    hours, minute = divmod(minutes, 60)
    return f"{hours}:{minute:02}:{second:02}" if hours else f"{minute}:{second:02}"


def format_period(seconds: int) -> str:
    """`3 days`, `90 minutes`: in the largest unit that divides it."""
    units = {"day": 86_400, "hour": 3600, "minute": 60, "second": 1}
    return next(format_count(seconds // size, unit) for unit, size in units.items() if seconds % size == 0)


def printable(text: str) -> str:
    """The text with control characters as escapes, so that a name cannot move the cursor or reverse the line."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text
    )


def format_parameters(parameters: Mapping[str, str | int]) -> str:
    """Format the parameters of an audit log entry, such as "user=ben, role=reader"."""
    return ", ".join(f"{name}={value}" for name, value in parameters.items())


def format_time(time: str | datetime) -> str:
    """`25 Dec 2026, 14:03` in the local time zone. A text is in the form of RFC 3339."""
    local = (datetime.fromisoformat(time) if isinstance(time, str) else time).astimezone()
    return f"{local.day} {local:%b %Y, %H:%M}"


def format_names(names: Sequence[str], shown: int = 3) -> str:
    """Such as "a, b, c and 4 more"."""
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(names[:shown]) + more
