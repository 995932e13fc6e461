"""Checks hashed files for content that must stay on this device, as the last step before they are published."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from peer.home.holds import ALLOWED, EARLIER, SECRET, Hold
from peer.home.records import PathIssue
from peer.manifest import Manifest
from peer.paths import base_name, path_in_share
from peer.sharing.withdrawals import Withdrawals
from peer.storage.index import Row
from peer.storage.secret_files import name_reason
from peer.storage.store import Store
from peer.storage.tree_walk import ScanOptions
from peer.storage.withdrawn import WithdrawnContent
from peer.sync.privacy.ledger import Ledger, derived_hold, size_mark
from peer.sync.state.live_copy import LiveCopy
from trimaran.system.entries import link_status

type GetManifest = Callable[[], Awaitable[Manifest | None]]

# People create a secret's file by copying such a template, so the two have the same content at first.
_TEMPLATE: Final = re.compile(r"example|sample|template|default|\bdist\b", re.IGNORECASE)
_WITHDRAWN: Final = Hold(SECRET, "its content was withdrawn from the share", is_withdrawn=True)


@dataclass(eq=False)
class PrivacyGuard:
    _store: Store
    _withdrawals: Withdrawals

    async def hold(
        self,
        live: LiveCopy,
        rows: Mapping[str, Row],
        options: ScanOptions,
        published: GetManifest,
    ) -> dict[str, PathIssue]:
        """Record and return those of the hashed `rows` that must not be published. Raises `OSError` and `TrimaranError`.

        `published` returns the version that is being changed. The next scan reports the held paths as issues. Withdrawn
        content to which the user has agreed is readmitted.
        """
        held: dict[str, Hold] = {}
        if live.holds.entries:
            held = await live.in_thread(_find_copies, live, rows, options)
        group, share_id = live.copy.group, _target_share_id(live)
        withdrawn = await self._withdrawals.withdrawn_paths(group, share_id, rows)
        current = await self._withdrawals.current(group, share_id)
        held |= dict.fromkeys(withdrawn, _WITHDRAWN)
        # Content that the share publishes anyway is no secret.
        if held and (manifest := await published()) is not None:
            contents = {rows[path].content for path in held}
            listed = await asyncio.to_thread(
                contents.intersection, (file.file_hash for file in manifest.files)
            )
            listed -= await asyncio.to_thread(current.blocked_hashes, manifest)
            # An editor can list and readmit a hash without having its content, in order to get it from an old copy.
            served = await asyncio.to_thread(self._store.index.served_in_share, live.copy, listed)
            held = {
                path: hold
                for path, hold in held.items()
                if rows[path].content not in listed
                or (
                    hold.is_withdrawn
                    and rows[path].content not in served
                    and not _is_at(manifest, path, rows[path])
                )
            }
        asked = {path: rows[path] for path in withdrawn & held.keys()}
        if asked and (agreed := await asyncio.to_thread(_agreed_paths, live, asked, options, current)):
            contents = {rows[path].content for path in agreed}
            held = {path: hold for path, hold in held.items() if rows[path].content not in contents}
            # A `share` that holds another file publishes nothing, and so must not readmit anything.
            if held and live.copy.request is not None:
                return await self._save(live, rows, options, held, passed=set())
            await self._withdrawals.readmit(group, share_id, {path: rows[path] for path in agreed})
        return await self._save(live, rows, options, held, passed=rows.keys() - held.keys())

    async def _save(
        self,
        live: LiveCopy,
        rows: Mapping[str, Row],
        options: ScanOptions,
        held: dict[str, Hold],
        passed: Set[str],
    ) -> dict[str, PathIssue]:
        """Record the `held` files. An agreement to one of the `passed` files does not cover a later withdrawal."""

        def save() -> None:
            ledger = Ledger(live.copy, live.holds, options)
            for path, hold in live.holds.entries.items():
                if hold.is_withdrawn and f"{live.copy.top}/{path}".rstrip("/") in passed:
                    ledger.record(path, Hold(ALLOWED))
            for path, hold in held.items():
                ledger.record(path_in_share(path), hold)
                ledger.add_content(path_in_share(path), rows[path].content)
            live.local.unreported.update(held)
            live.save_holds(ledger.result())  # This also fails if an earlier scan could not save its result.

        await live.in_thread(save)
        return {path: hold.issue for path, hold in held.items()}


def _is_at(manifest: Manifest, path: str, row: Row) -> bool:
    file = manifest.find(path_in_share(path))
    return file is not None and file.file_hash == row.content


def _target_share_id(live: LiveCopy) -> int:
    """Return the share that a publish would change, or the lost one that it would create again, or 0."""
    if head := live.view.by_name(live.name):
        return head.share_id
    return 0 if live.copy.share_id in live.view.shares else live.copy.share_id


def _agreed_paths(
    live: LiveCopy, files: Mapping[str, Row], options: ScanOptions, withdrawn: WithdrawnContent
) -> list[str]:
    """Return the files with withdrawn content that the user has agreed to publish, by an answer or in this command. Blocks."""
    ledger = Ledger(live.copy, live.holds, options)

    def is_agreed(path: str, row: Row) -> bool:
        hold, size_bytes = ledger.entries.get(path, _WITHDRAWN), row.signature.size_bytes
        # An earlier attempt to publish the file has used up the answer, by readmitting the content.
        is_answered = hold.is_withdrawn or not withdrawn.digests(row.content, size_bytes)
        return (is_answered and hold.allows(size_bytes, row.signature.mtime_ns)) or ledger.is_answered(
            path, _WITHDRAWN
        )

    return [path for path, row in files.items() if is_agreed(path_in_share(path), row)]


def _find_copies(live: LiveCopy, rows: Mapping[str, Row], options: ScanOptions) -> dict[str, Hold]:
    """Return the files that have the content of an entry which stays on this device. Blocks."""
    ledger = Ledger(live.copy, live.holds, options)
    files = {
        path_in_share(path): row for path, row in rows.items() if row.is_file and row.signature.size_bytes
    }
    sizes = {row.signature.size_bytes for row in files.values()}
    by_content: dict[bytes, list[str]] = {}
    for source, hold in list(ledger.entries.items()):
        if hold.kind != "file" or hold.code == ALLOWED or hold.is_undone or ledger.is_answered(source, hold):
            continue
        if hold.code == SECRET or hold.size_bytes in sizes:
            ledger.record(source, hold)  # No event reports a change inside a held directory.
        if ledger.entries[source].size_bytes in sizes:
            ledger.hash(source)
        for content in ledger.entries[source].contents:
            by_content.setdefault(content, []).append(source)

    held, allowed = {}, set()
    for path, row in files.items():
        sources = by_content.get(row.content) or by_content.get(size_mark(row.signature.size_bytes), [])
        for source in sources:
            origin = ledger.entries[source]
            if not _may_be_copy(f"{live.copy.path}/{path}".rstrip("/"), source, origin):
                continue
            hold = derived_hold(origin, f"it has the content of {source!r}, which stays on this device")
            if ledger.is_answered(path, hold) or ledger.entries.get(path, hold).allows(
                row.signature.size_bytes, row.signature.mtime_ns
            ):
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
