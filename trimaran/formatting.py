"""Human-readable formatting of sizes, rates, times and counts. The web UI has equivalents in JavaScript."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

from trimaran.hints import command_line
from trimaran.system.features import has_feature


def format_size(size_bytes: float) -> str:
    """Format a size with a binary unit, such as `1.4 GiB`."""
    exponent = sum(1 for power in (1, 2, 3, 4) if size_bytes >= 1024**power)
    if exponent == 0:
        return f"{size_bytes:.0f} B"
    return f"{size_bytes / 1024**exponent:.1f} {'KMGT'[exponent - 1]}iB"


def format_rate(bytes_per_second: float) -> str:
    """Format a rate, such as `1.4 MiB/s`."""
    return f"{format_size(bytes_per_second)}/s"


def format_count(count: int, noun: str) -> str:
    """Format a count with a regular plural, such as `1 piece` or `20 pieces`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_duration(seconds: float | None) -> str:
    """Format a duration as `1:02:03` or `4:05`, or as `-` if it is unknown or longer than 99 hours."""
    if seconds is None or seconds < 0 or seconds > 99 * 3600:
        return "-"
    minutes, second = divmod(round(seconds), 60)
    hours, minute = divmod(minutes, 60)
    return f"{hours}:{minute:02}:{second:02}" if hours else f"{minute}:{second:02}"


def format_period(seconds: int) -> str:
    """Format a period in the largest unit that divides it, such as `3 days` or `90 minutes`."""
    units = {"day": 86_400, "hour": 3600, "minute": 60, "second": 1}
    return next(format_count(seconds // size, unit) for unit, size in units.items() if seconds % size == 0)


def printable(text: str) -> str:
    """Escape unprintable characters, so that an untrusted name cannot move the cursor or reverse the line."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text
    )


def format_user(user: str) -> str:
    """Format a user name. That of an access key, `key:NAME:REVISION`, is shown without its revision."""
    return user.rpartition(":")[0] if user.startswith("key:") else user


def format_device(user: str, device: str) -> str:
    """Name a person's device in a sentence, such as `ana's laptop`. Commands take USER/DEVICE instead."""
    return f"{format_user(user)}'s {'device' if device == user else device}"


def format_parameters(parameters: Mapping[str, str | int]) -> str:
    """Format the parameters of an audit log entry, such as "user=ben, role=reader"."""
    return ", ".join(f"{name}={value}" for name, value in parameters.items())


def format_time(time: str | datetime) -> str:
    """Format a datetime or an RFC 3339 string in the local time zone, such as `25 Dec 2026, 14:03`."""
    local = (datetime.fromisoformat(time) if isinstance(time, str) else time).astimezone()
    return f"{local.day} {local:%b %Y, %H:%M}"


def format_names(names: Sequence[str], shown: int = 3) -> str:
    """Format an abridged list, such as "a, b, c and 4 more"."""
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return ", ".join(names[:shown]) + more


def add_replica_command(group: str) -> str:
    """Return the command that adds a replica, to follow a colon. It says where to run it if this system cannot."""
    command = command_line("replica add", group)
    return command if has_feature("replicas") else f"on a Linux device, run {command}"
