"""Parsers for user input: rates, sizes, durations, URLs, addresses and the names of shares.

Invalid input raises `UsageError`, with a hint that shows the expected form. So does ambiguous input, unless
it comes from a settings file, whose values must keep their meaning.
"""

from __future__ import annotations

import math
import os
import re
import unicodedata
from enum import Enum, auto
from typing import Final
from urllib.parse import urlsplit

from trimaran.errors import TrimaranError, usage_error
from trimaran.hints import command_line
from trimaran.pasted_links import find_link

RATE_MAX: Final = 1 << 40  # In bytes per second.
_RATE = re.compile(r"(\d+(?:\.\d+)?)\s*([kmg]?)(?:i?b)?(?:/s)?", re.IGNORECASE)
_RATE_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_TIME = re.compile(r"(\d{1,9})([smhdw])")
_TIME_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400}
_SIZE = re.compile(r"(\d{1,9}(?:\.\d{1,9})?)\s*([kmgt]?)(?:i?b)?", re.IGNORECASE)
_SIZE_UNITS = _RATE_UNITS | {"t": 1 << 40}
_NUMBER_AND_UNIT = re.compile(r"([\d.]+)\s*(\S*)")
_BITS = re.compile(r"([\d.]+)\s*([kmgKMG]?)[iI]?b(?:/[sS])?")
_THOUSANDS = re.compile(r"[1-9]\d{0,2}\.\d{3}")
# A smaller number without a unit is more likely to mean kilobytes per second, or megabytes, than bytes.
_BARE_RATE_MIN: Final = 100_000
_BARE_SIZE_MIN: Final = 1_000_000
BOOLEANS = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)
_URL_SEPARATOR = re.compile(r",|\s(?=https?://|[^\s/@]+:\d+(?:[/,\s]|$))")
_VERSION = re.compile(r"(.+)@([1-9][0-9]{0,17})")


def parse_rate(text: str) -> int:
    """Parse a rate that a user has typed, as `parse_saved_rate` does, but reject an ambiguous one."""
    rate = parse_saved_rate(text)
    if bits := _BITS.fullmatch(text.strip()):
        number, prefix = bits[1], bits[2].upper()
        raise _ambiguous(
            text,
            f"{number}{prefix}B for bytes per second, or {float(number) / 8:.9g}{prefix}B if you mean bits",
        )
    _reject_ambiguous_number(text, rate, _BARE_RATE_MIN, ("K", "M"))
    return rate


def parse_size(text: str) -> int:
    """Parse a size that a user has typed, as `parse_saved_size` does, but reject an ambiguous one."""
    size = parse_saved_size(text)
    _reject_ambiguous_number(text, size, _BARE_SIZE_MIN, ("M", "G"))
    return size


def _reject_ambiguous_number(text: str, value: int, bare_min: int, likely_units: tuple[str, str]) -> None:
    """Reject a small number without a unit, and a dot that may separate thousands."""
    number, unit = _NUMBER_AND_UNIT.findall(text)[0]
    if 0 < value < bare_min and unit.lower() in ("", "/s"):
        first, second = likely_units
        raise _ambiguous(text, f"{number}{first}, {number}{second}, or {number}B for bytes")
    if _THOUSANDS.fullmatch(number):
        raise _ambiguous(
            text, f"{number.replace('.', '')}{unit}, or {number}0{unit} if the dot is a decimal point"
        )


def _ambiguous(text: str, forms: str) -> TrimaranError:
    return usage_error(f"“{text}” is ambiguous.", f"Write {forms}.")


def parse_saved_rate(text: str) -> int:
    """Parse a rate such as `20M` into bytes per second. K, M and G are powers of 1024, and 0 is unlimited."""
    match = _RATE.fullmatch(text.strip())
    if match is None:
        raise usage_error(
            f"“{text}” is not a rate.", "Write bytes per second, like 500K, 20M or 1.5G; 0 is unlimited."
        )
    rate = float(match[1]) * _RATE_UNITS[match[2].lower()]
    if rate > RATE_MAX:
        raise usage_error(f"The rate “{text}” is too high.", "The highest is 1024G; 0 is unlimited.")
    return math.ceil(rate)  # Rounding down could turn a limit into 0.


def parse_saved_size(text: str) -> int:
    """Parse a size such as `20G` into bytes. K, M, G and T are powers of 1024."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise usage_error(f"“{text}” is not a size.", "Write bytes, like 500M, 20G or 1.5T; 0 is unlimited.")
    return math.ceil(float(match[1]) * _SIZE_UNITS[match[2].lower()])


def parse_time(text: str, what: str) -> int:
    """Parse a duration such as `12h` into seconds. `what` names the option in the error message."""
    match = _TIME.fullmatch(text.strip().lower())
    if match and text.strip().endswith("M"):
        raise _ambiguous(text, f"{match[1]}m for minutes, or {int(match[1]) * 30}d for months")
    seconds = int(match[1]) * _TIME_UNITS[match[2]] if match else 0
    if not 0 < seconds <= 365 * 86_400:
        raise usage_error(
            f"“{text}” is not a time for {what}.", "Write it like 30m, 12h or 7d; at most 365d."
        )
    return seconds


def parse_urls(text: str) -> tuple[str, ...]:
    """Parse `host:7000,https://other:7000/` into distinct URLs with a scheme and without trailing slashes.

    Whitespace before an address separates like a comma.
    """
    urls: list[str] = []
    for part in (item.strip().rstrip("/") for item in _URL_SEPARATOR.split(text)):
        if not part:
            continue
        url = part if "://" in part else f"https://{part}"
        try:
            split = urlsplit(url)
            is_valid = split.scheme in ("http", "https") and bool(split.hostname)
            _ = split.port  # This raises ValueError if the port is out of range.
        except ValueError:
            is_valid = False
        if not is_valid:
            quoted = "The value" if "@" in text else f"“{part}”"  # A password may precede an "@".
            raise usage_error(
                f"{quoted} is not the address of a tracker or peer.",
                "Write it like https://host:7000, and put commas between several.",
            )
        urls.append(url)
    return tuple(dict.fromkeys(urls))


def parse_url_setting(text: str) -> tuple[str, ...]:
    """Like `parse_urls`, but rejects the name of an existing file, which would otherwise pass for a host name."""
    if ":" not in text and os.path.isfile(text):  # noqa: PTH113 - `Path.is_file` raises for a long name
        raise usage_error(
            f"“{text}” is a file, not an address.",
            "Give the addresses themselves, like host1:7000,host2:7000.",
        )
    return parse_urls(text)


def parse_host_port(text: str, option: str) -> tuple[str, int]:
    """Split `host:7000` or `[::1]:7000` into host and port. `option` is named in the error message."""
    host, colon, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise usage_error(
            f"“{text}” is not a HOST:PORT for {option}.",
            "Write it like 0.0.0.0:7000; port 0 picks a free one.",
        )
    return host, int(port)


def parse_address(text: str) -> str:
    """Check a HOST:PORT to listen on, and return it unchanged. An empty string stands for the default."""
    if text:
        parse_host_port(text, "listening")
    return text


def parse_port(text: str) -> int:
    if not text.isdecimal() or int(text) > 65535:
        raise usage_error(f"“{text}” is not a port.", "Write a number up to 65535.")
    return int(text)


def parse_boolean(text: str) -> bool:
    if text.lower() not in BOOLEANS:
        raise usage_error(f"“{text}” is neither true nor false.", "Write true or false.")
    return BOOLEANS[text.lower()]


def parse_compression(text: str) -> str:
    if text not in ("auto", "always", "never"):
        raise usage_error(f"“{text}” is not a compression mode.", "Write auto, always or never.")
    return text


def parse_log_level(text: str) -> str:
    # A tracker reads the same environment variable, so each of its levels must be valid here.
    if text not in ("error", "warning", "info", "debug"):
        raise usage_error(f"“{text}” is not a log level.", "Write error, warning, info or debug.")
    return text


def strip_scheme(path: object) -> str:
    """Return a path in a group without `trimaran://` and leading slashes, which is the form that the daemon accepts.

    The rest is literal, so `@`, `#`, `?` and `%` need no escaping. `path` is a string or a path object.
    """
    return str(path).removeprefix("trimaran://").lstrip("/")


def parse_shared_name(text: str) -> tuple[str, str]:
    """Split `GROUP/NAME` into group and name, normalized to NFC as the trackers store them."""
    text = unicodedata.normalize("NFC", text)
    group, _, name = text.partition("/")
    top_name, slash, _ = name.partition("/")
    if not (group and top_name):
        raise usage_error(
            f"“{text}” does not name a shared file.",
            f"Write it as GROUP/NAME. To list the names: {command_line('ls', 'GROUP')}",
        )
    if slash:
        raise usage_error(
            f"“{text}” is inside a shared folder, and only whole folders can be named here.",
            f"If you mean the whole folder, name it: {group}/{top_name}",
        )
    return group, name


def split_version(name: str) -> tuple[str, int | None]:
    """Split `model@3` into the name and the version. The version is None for a plain name, which means the current one."""
    match = _VERSION.fullmatch(name)
    return (match[1], int(match[2])) if match else (name, None)


def parse_path_in_group(text: str) -> tuple[str, str, str]:
    """Split `GROUP/NAME/PATH` into its three parts. The path is empty for a whole share."""
    group, slash, rest = text.partition("/")
    name, _, path = rest.partition("/")
    return *parse_shared_name(f"{group}{slash}{name}"), path.strip("/")


def exact_pattern(path: str) -> str:
    """Return the pattern that matches only this path of a folder, and what is below it."""
    return "/" + re.sub(r"[\\*?\[\]\s]", r"\\\g<0>", path)


class Source(Enum):
    """The kinds of source that `get` can download."""

    IN_GROUP = auto()  # GROUP/NAME
    SEND_LINK = auto()  # A send link.
    TORRENT = auto()  # A magnet link or a torrent file.


def classify_source(text: str) -> Source:
    """Classify an argument of `get`. `DIR/x.torrent` is a share of the group DIR, but `./DIR/x.torrent` is a torrent."""
    link = find_link(text)
    if not link.is_complete or link.scheme == "magnet":
        # After a slash, text that only starts like a link is the name of a file.
        link = find_link(strip_scheme(text).partition("/")[0])
    if link.scheme.startswith("trimaran-"):
        raise usage_error(
            "That is an invite or an access key, not a download link.",
            f"To get a group's files, first join the group: {command_line('join')}",
        )
    if link.scheme == "trimaran":
        return Source.SEND_LINK
    is_path = "/" not in text or text.startswith(("/", "./", "../", "~"))
    if link.scheme == "magnet" or (is_path and text.lower().endswith(".torrent")):
        return Source.TORRENT
    return Source.IN_GROUP
