"""Reads a rule as its author may have meant it, although it does not match by the rules of gitignore."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import batched, product
from typing import Final

from peer.paths import canonical_path, fold_case
from peer.patterns import PATTERNS_MAX, compile_ignore_file, is_within_limits
from trimaran.errors import usage_error
from trimaran.values import exact_pattern

_INVISIBLE: Final = re.compile("[\ufeff\u200b-\u200f\u2060\u00ad]")
_QUOTES: Final = "\"'`\u2018\u2019\u201c\u201d\u201e"
_BRACES: Final = re.compile(r"\{([^{},]*+,[^{}]*+)\}")
_SEPARATOR: Final = re.compile(r"\\(?![\s\[\]#!])")  # A backslash that escapes nothing.
_BACKUP_SUFFIX: Final = re.compile(
    r"(?<=[^/])\.(bak|old|orig|tmp[\w.-]{0,32})$"
)  # Also what an editor saves to first.
_READINGS_MAX: Final = 32  # Of one line, because another member may have written it.
_READINGS_PER_LINE: Final = 3  # On average.
# A path that starts at the working directory, at the user's home or at a drive.
_SHELL_START: Final = re.compile(r"(?:(?:\.\.?|~|[a-z]:)/)+")


class LenientRules:
    """The lenient readings of the rules in one directory, whose absolute path is `directory`. Raises `TrimaranError`."""

    def __init__(self, lines: Sequence[str], directory: str) -> None:
        self._lines = {
            reading: line for line in reversed(lines) for reading in _readings(line, fold_case(directory))
        }
        if len(self._lines) > _READINGS_PER_LINE * len(lines) + PATTERNS_MAX:
            raise usage_error("It has too many lists in braces.")
        readings = filter(is_within_limits, self._lines)
        self._batches = [compile_ignore_file(batch) for batch in batched(readings, PATTERNS_MAX)]

    def line_for(self, path: str, *, is_folder: bool) -> str | None:
        """Return the line that may be meant for a path below the directory, or None."""
        path = canonical_path(path)
        for patterns, name in product(self._batches, dict.fromkeys((path, _BACKUP_SUFFIX.sub("", path)))):
            if (reading := patterns.rule_for(name, is_folder=is_folder)) is not None:
                return self._lines[reading]
        return None


lenient_rules: Final = lru_cache(maxsize=256)(LenientRules)


def cleaned(line: str) -> str:
    """Return a line without the invisible characters, and without the spaces and quotes around it."""
    return _INVISIBLE.sub("", line).strip().strip(_QUOTES).strip()


def _readings(line: str, directory: str) -> Iterator[str]:
    text = fold_case(cleaned(line))
    if not text or text.startswith(("#", "!")):
        return
    yield text
    text = cleaned(re.sub(r"\s(#|//).*", "", text))
    readings = [text, *_without_braces(text)]
    if not _BRACES.search(text):
        readings += map(cleaned, re.split("[,;]", text))
    for reading in list(dict.fromkeys(readings))[:_READINGS_MAX]:
        for path in _as_paths(re.sub("/+", "/", _SEPARATOR.sub("/", reading)), directory):
            # A part of a line such as "*,cover" is not meant for everything.
            if path.strip("*/.") and not path.startswith(("#", "!")):
                yield path
                yield re.sub(r"[\[\]]", r"\\\g<0>", path)


def _without_braces(text: str) -> list[str]:
    """Expand "*.{csv,xlsx}" as a shell does."""
    texts = [text]
    while len(texts) < _READINGS_MAX and (match := _BRACES.search(texts[0])):
        start, end = texts[0][: match.start()], texts.pop(0)[match.end() :]
        texts += [start + choice.strip() + end for choice in match[1].split(",")[:_READINGS_MAX]]
    return texts


def _as_paths(pattern: str, directory: str) -> Iterator[str]:
    """Yield a pattern, and what it means inside the directory if it is a path that starts elsewhere."""
    yield pattern
    if start := _SHELL_START.match(pattern):
        pattern = pattern[start.end() :]
        yield f"**/{pattern}"
    names = pattern.lstrip("/").split("/")
    for count in range(1, len(names)):
        above = "/" + "/".join(names[:count])
        if directory.endswith(above) or exact_pattern(directory[1:]).endswith(above):
            yield "/" + "/".join(names[count:])
