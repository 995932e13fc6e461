"""Recognizes the copies of held files by their content. Blocks."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from peer.home.holds import ALLOWED, EARLIER, SECRET, Hold
from peer.home.records import WorkingCopy
from peer.paths import base_name, path_in_share
from peer.storage.rows import Row
from peer.storage.secret_files import name_reason
from peer.sync.privacy.ledger import Ledger, derived_hold, has_path_expired, size_mark
from trimaran.system.entries import link_status

# People create a secret's file by copying such a template, so the two have the same content at first.
_TEMPLATE: Final = re.compile(r"example|sample|template|default|\bdist\b", re.IGNORECASE)


def find_copies(copy: WorkingCopy, ledger: Ledger, rows: Mapping[str, Row]) -> dict[str, Hold]:
    """Return the files that have the content of an entry which stays on this device. This updates the ledger."""
    files = {
        path_in_share(path): row for path, row in rows.items() if row.is_file and row.signature.size_bytes
    }
    sizes = {row.signature.size_bytes for row in files.values()}
    for directory in (
        [path for path, hold in ledger.entries.items() if hold.kind == "folder"] if files else ()
    ):
        ledger.record_inside(directory)  # No event reports a change in a directory that no scan enters.
    by_content: dict[bytes, list[str]] = {}
    for source, hold in list(ledger.entries.items()):
        if hold.kind != "file" or hold.code == ALLOWED or hold.is_undone or ledger.is_answered(source, hold):
            continue
        if not has_path_expired(hold) and (hold.code == SECRET or hold.size_bytes in sizes):
            ledger.record(source, hold)
        if ledger.entries[source].size_bytes in sizes:
            ledger.hash(source)
        for content in ledger.entries[source].contents:
            by_content.setdefault(content, []).append(source)

    held, allowed = {}, set()
    for path, row in files.items():
        sources = by_content.get(row.content) or by_content.get(size_mark(row.signature.size_bytes), [])
        for source in sources:
            origin = ledger.entries[source]
            if not _may_be_copy(copy.path, path, source, origin, row.content):
                continue
            hold = derived_hold(origin, f"it has the content of {source!r}, which was kept on this device")
            if ledger.is_answered(path, hold) or ledger.entries.get(path, hold).allows(
                row.signature.size_bytes, row.signature.mtime_ns
            ):
                allowed.add(row.content)
            else:
                held[f"{copy.top}/{path}".rstrip("/")] = hold
            break
    return {path: hold for path, hold in held.items() if rows[path].content not in allowed}


def _may_be_copy(root: str, path: str, source: str, hold: Hold, content: bytes) -> bool:
    """Whether a file may have its content from a held one, and not the reverse, as a build has from its source."""
    is_private = hold.code in (SECRET, EARLIER) or bool(name_reason(source))
    if is_private and not _TEMPLATE.search(base_name(path)):
        return True
    try:
        changed_ns = link_status(f"{root}/{path}".rstrip("/")).st_ctime_ns
        is_present = hold.is_hashed and not hold.absent_since and hold.contents[-1] == content
        source_ns = link_status(f"{root}/{source}").st_ctime_ns if is_present else 0
    except OSError:
        return True
    return changed_ns > hold.since_ns and changed_ns >= source_ns
