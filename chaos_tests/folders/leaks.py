"""Searches disks for content that must not reach them. It uses none of the product's code.

The content is random, so compression leaves its bytes as they are. The search looks for several short pieces of it,
the *markers*, and therefore also finds a chunk, a partial download or a row of a database.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from chaos_tests.folders.disks import read_tree

MARKER_BYTES: Final = 16
MARKERS: Final = 8  # For each content.


@dataclass(frozen=True)
class Secret:
    """One state of a file that its user keeps private, or that the share's owner has purged."""

    kind: Literal["private", "withdrawn"]
    content: bytes
    origin: str  # How it came to be a secret, for people.
    holders: frozenset[str]  # The devices that may have it.


def markers(content: bytes) -> list[bytes]:
    """Return pieces from all over the content, except from its first line, which is not random."""
    body = content.partition(b"\n")[2]
    last = len(body) - MARKER_BYTES
    if last < 0:
        raise ValueError("the content is too short to be recognized")
    starts = (last * index // (MARKERS - 1) for index in range(MARKERS))
    return [body[start : start + MARKER_BYTES] for start in starts]


def has_trace(data: bytes, content: bytes) -> bool:
    """Return whether `data` has any marker of `content`."""
    return any(marker in data for marker in markers(content))


def traces(contents: Sequence[bytes], tops: Sequence[Path]) -> dict[bytes, Path]:
    """Return a file with a trace of each content that has one below the directories, even in `.trimaran`."""
    found: dict[bytes, Path] = {}
    for top in tops if contents else ():
        for path, data in read_tree(top, with_metadata=True).items():
            for content in contents:
                if isinstance(data, bytes) and has_trace(data, content):
                    found.setdefault(content, top / path)
    return found


def leaks(secrets: Sequence[Secret], places: Mapping[str, Sequence[Path]]) -> Iterator[tuple[Secret, str]]:
    """Yield each secret that is on a device which must not have it, and where. `places` is by device."""
    for device, tops in places.items():
        forbidden = {secret.content: secret for secret in secrets if device not in secret.holders}
        for content, path in traces(list(forbidden), tops).items():
            yield forbidden[content], f"{device} has it in {str(path)!a}"
