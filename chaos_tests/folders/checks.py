"""The checks of the folder campaign. They use none of the product's code, only its JSON and the disks.

A check is a function in `CHECKS` that yields what is wrong with an `Observation`. Daemons work while they are
observed, so a problem is a violation only if it lasts. `Product` checks that every command answers.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from chaos_tests.folders.disks import Tree
from chaos_tests.folders.ledger import Ledger, file_number, is_recoverable

# In the state "partial", the listed paths cannot be synced, and the others are up to date.
CLAIMING_STATES: Final = ("up-to-date", "partial")


@dataclass
class DeviceView:
    """A device whose daemon runs and has a synced folder."""

    name: str
    status: dict[str, Any]  # The folder in `sync list --json`.
    disk: Tree  # What is at the path that the status names.
    version: Tree | None  # The current version, if the status claims to have it and the device can list it.
    files: set[
        int
    ]  # The numbers of the user's files, also of those that a mount or a move has put out of sight.
    earlier_files: set[int] = field(default_factory=set)  # All that it had since the checks last passed.
    earlier_statuses: list[dict[str, Any]] = field(default_factory=list)  # For the same time.


@dataclass
class Observation:
    ledger: Ledger
    devices: list[DeviceView]
    stored: set[bytes]  # Each file on any disk, including downloads, the trash and the history stores.
    published: set[bytes]  # Each content that has been seen in a version.


def is_within(path: str, tops: Iterable[str]) -> bool:
    return any(f"{path}/".startswith(f"{top}/") for top in tops)


def selected_paths(patterns: Iterable[str]) -> list[str]:
    """Return the paths of patterns that each name one path from the top, as those of **Choose files** do."""
    return [re.sub(r"\\(.)", r"\1", pattern).strip("/") for pattern in patterns]


def is_deselected(path: str, status: dict[str, Any]) -> bool:
    is_included = not status["include"] or is_within(path, selected_paths(status["include"]))
    return not is_included or is_within(path, selected_paths(status["exclude"]))


def listed_paths(status: dict[str, Any]) -> list[str]:
    """Return the paths that the status names as not synced. A conflict copy is synced like any other file."""
    skipped = [
        entry["path"] for entry in status["conflicts"] + status["ignored"] if entry["code"] != "conflict"
    ]
    return [*skipped, *status["unpublished"], *status["missing"]]


def _is_listed(path: str, status: dict[str, Any]) -> bool:
    # JSON cannot carry a name that is not UTF-8, so the status shows a replacement character.
    printable = f"{status['folder']}/{path}".encode(errors="surrogateescape").decode(errors="replace")
    return is_within(printable, listed_paths(status))


def _describe(entry: bytes | str | None) -> str:
    if isinstance(entry, bytes):
        return f"file {file_number(entry)} with {len(entry)} bytes"
    return "nothing" if entry is None else f"a link to {entry!a}"


def status_is_true(seen: Observation) -> Iterator[str]:
    """The status "up to date" means that the disk equals the version, apart from what the status lists."""
    for device in seen.devices:
        status = device.status
        if status["sync_state"] not in CLAIMING_STATES:
            continue
        claim = f"{device.name} is {status['sync_state']}"
        if device.version is None:
            yield f"{claim}, but cannot list the version"
            continue
        for path in sorted(device.disk.keys() | device.version.keys()):
            here, there = device.disk.get(path), device.version.get(path)
            if here == there or _is_listed(path, status):
                continue
            # A deselected path may be absent or out of date, but the user's own work there must be listed.
            is_own = isinstance(here, bytes) and seen.ledger.authors.get(here) == device.name
            if is_deselected(path, status) and not (is_own and here not in seen.published):
                continue
            yield f"{claim}, but at {path!a} the disk has {_describe(here)}, and the version {_describe(there)}"


def only_users_delete(seen: Observation) -> Iterator[str]:
    """A file disappears from a device only if some user deleted it, or if the device's user deselected it."""
    for device in seen.devices:
        statuses = [device.status, *device.earlier_statuses]
        for number in sorted(device.earlier_files - device.files - seen.ledger.deleted):
            paths = seen.ledger.paths[number]
            if not any(is_deselected(path, status) for path in paths for status in statuses):
                yield f"{device.name} has lost {seen.ledger.describe(number)}, which nobody deleted"


def content_survives(seen: Observation) -> Iterator[str]:
    """Content that no user destroyed is still on some disk."""
    for content in sorted(seen.ledger.must_survive):
        number = file_number(content)
        if number is not None and not is_recoverable(content, seen.stored):
            yield f"no disk has the {len(content)} bytes of {seen.ledger.describe(number)}"


CHECKS: Final[dict[str, Callable[[Observation], Iterator[str]]]] = {
    "true-status": status_is_true,
    "no-deletion": only_users_delete,
    "no-loss": content_survives,
}
