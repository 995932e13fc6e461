"""The check `versions`: a version that `log` lists can be fetched as it was published, or is gone, and is called so."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from chaos_tests.folders.disks import Tree, read_tree
from chaos_tests.folders.ledger import Ledger, is_recoverable
from chaos_tests.folders.product import Rejected
from chaos_tests.folders.violation import Violation
from chaos_tests.folders.workstation import SHARE, Workstation, list_entries

VERSIONS: Final = "versions"  # The name of the check.
PATIENCE_SECONDS: Final = 20.0  # A problem that lasts this long is a violation.
POLL_SECONDS: Final = 0.4


def published_tree(entries: Iterable[Mapping[str, Any]], ledger: Ledger) -> Tree:
    """Return the files and links of a listing, each file with the content that a user has saved with its size."""
    tree: Tree = {}
    for entry in entries:
        if entry["kind"] == "link":
            tree[entry["path"]] = entry["target"]
        elif entry["kind"] == "file":
            tree[entry["path"]] = ledger.saves.get(entry["size_bytes"], bytes(entry["size_bytes"]))
    return tree


def why_not_gone(published: Tree, stored: Collection[bytes]) -> str:
    files = (content for content in published.values() if isinstance(content, bytes))
    return (
        "is called gone, but the disks have all of it"
        if all(is_recoverable(one, stored) for one in files)
        else ""
    )


def why_not_equal(published: Tree, fetched: Tree) -> str:
    differing = sorted(path for path in published | fetched if published.get(path) != fetched.get(path))
    return f"arrives with a difference at {differing[0]!a}" if differing else ""


def fetch_versions(
    member: Workstation, ledger: Ledger, seen: Mapping[int, Tree], stored: Callable[[], Collection[bytes]]
) -> str:
    """Let a member fetch every version that is not gone, and return a summary. Raises `Violation`.

    All devices must be online. `seen` has the versions that were listed while they were current, by number.
    """
    installation = member.installation
    verdicts: dict[int, bool] = {}  # Whether each version that has passed is gone.
    since: dict[int, float] = {}

    def problem_of(number: int, *, is_gone: bool) -> str:
        version, target = f"{SHARE}@{number}", member.downloads / str(number)
        if is_gone:
            published = seen.get(number)
            with suppress(Rejected):  # The list of its files may be gone too.
                published = published or published_tree(list_entries(installation, version), ledger)
            return why_not_gone(published, stored()) if published is not None else ""
        try:
            installation.run("get", version, "--output", str(target))
            published = published_tree(list_entries(installation, version), ledger)
        except Rejected as error:
            return f"is not called gone, but cannot be fetched: {error}"
        purged = {secret.content for secret in ledger.secrets}
        earlier = {path: one for path, one in seen.get(number, {}).items() if one not in purged}
        return why_not_equal(published | earlier, read_tree(target / SHARE.partition("/")[2]))

    while entries := [one for one in installation.run("log", SHARE) if one["version"] not in verdicts]:
        for entry in entries:
            number, is_gone = entry["version"], entry.get("is_gone", False)
            if not (problem := problem_of(number, is_gone=is_gone)):
                verdicts[number] = is_gone
            elif time.monotonic() - since.setdefault(number, time.monotonic()) > PATIENCE_SECONDS:
                raise Violation(VERSIONS, f"version {number} {problem}")
        if since.keys() <= verdicts.keys():
            break
        time.sleep(POLL_SECONDS)
    gone_count = sum(verdicts.values())
    return f"{member.name} downloaded {len(verdicts) - gone_count} versions, and {gone_count} are gone"
