"""Checks hashed files for content that must stay on this device, as the last step before they are published."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from peer.home.holds import ALLOWED, EARLIER, SECRET, Hold
from peer.home.records import PathIssue
from peer.manifest import Manifest
from peer.paths import base_name, path_in_share
from peer.storage.index import Row
from peer.storage.secret_files import name_reason
from peer.storage.tree_walk import ScanOptions
from peer.sync.privacy.ledger import HASHED_BYTES_MAX, Ledger, derived_hold
from peer.sync.state.live_copy import LiveCopy
from trimaran.system.entries import link_status

type GetManifest = Callable[[], Awaitable[Manifest | None]]

# People create a secret's file by copying such a template, so the two have the same content at first.
_TEMPLATE: Final = re.compile(r"example|sample|template|default|\bdist\b", re.IGNORECASE)


@dataclass(eq=False)
class PrivacyGuard:
    async def hold(
        self,
        live: LiveCopy,
        rows: Mapping[str, Row],
        options: ScanOptions,
        published: GetManifest,
    ) -> dict[str, PathIssue]:
        """Record and return those of the hashed `rows` that must not be published. Raises `OSError`.

        `published` returns the version that is being changed. The next scan reports the held paths as issues.
        """
        held: dict[str, Hold] = {}
        if live.holds.entries:
            held = await live.in_thread(_find_copies, live, rows, options)
        # Content that the share publishes anyway is no secret.
        if held and (manifest := await published()) is not None:
            contents = {rows[path].content for path in held}
            listed = await asyncio.to_thread(
                contents.intersection, (file.file_hash for file in manifest.files)
            )
            held = {path: hold for path, hold in held.items() if rows[path].content not in listed}

        def save() -> None:
            ledger = Ledger(live.copy, live.holds, options)
            for path, hold in held.items():
                ledger.record(path_in_share(path), hold)
                ledger.add_content(path_in_share(path), rows[path].content)
            live.local.unreported.update(held)
            live.save_holds(ledger.result())  # This also fails if an earlier scan could not save its result.

        await live.in_thread(save)
        return {path: hold.issue for path, hold in held.items()}


def _find_copies(live: LiveCopy, rows: Mapping[str, Row], options: ScanOptions) -> dict[str, Hold]:
    """Return the files that have the content of an entry which stays on this device. Blocks."""
    ledger = Ledger(live.copy, live.holds, options)
    files = {
        path_in_share(path): row for path, row in rows.items() if row.is_file and row.signature.size_bytes
    }
    sizes = {row.signature.size_bytes for row in files.values()}
    by_content: dict[bytes, list[str]] = {}
    by_size: dict[int, list[str]] = {}  # The large files that were gone before they were hashed.
    for source, hold in list(ledger.entries.items()):
        if hold.kind != "file" or hold.code == ALLOWED or hold.is_undone or ledger.is_answered(source, hold):
            continue
        if hold.code == SECRET or hold.size_bytes in sizes:
            ledger.record(source, hold)  # No event reports a change inside a held directory.
        if (hold := ledger.entries[source]).size_bytes in sizes:
            ledger.hash(source)
            if hold.asks and hold.size_bytes > HASHED_BYTES_MAX and not ledger.entries[source].is_hashed:
                by_size.setdefault(hold.size_bytes, []).append(source)
        for content in ledger.entries[source].contents:
            by_content.setdefault(content, []).append(source)

    held, allowed = {}, set()
    for path, row in files.items():
        sources = by_content.get(row.content) or by_size.get(row.signature.size_bytes, [])
        for source in sources:
            origin = ledger.entries[source]
            if not _may_be_copy(f"{live.copy.path}/{path}".rstrip("/"), source, origin):
                continue
            hold = derived_hold(origin, f"it has the content of {source!r}, which stays on this device")
            if ledger.is_answered(path, hold) or ledger.entries.get(path, hold).code == ALLOWED:
                allowed.add(row.content)
            else:
                held[f"{live.copy.top}/{path}".rstrip("/")] = hold
            break
    live.save_holds(ledger.result())
    return {path: hold for path, hold in held.items() if rows[path].content not in allowed}


def _may_be_copy(location: str, source: str, hold: Hold) -> bool:
    """Whether a file may have its content from a held one, and not the reverse, as a source has from its build."""
    is_private = hold.code in (SECRET, EARLIER) or bool(name_reason(source))
    if is_private and not _TEMPLATE.search(base_name(location)):
        return True
    try:
        return link_status(location).st_ctime_ns > hold.since_ns
    except OSError:
        return True
