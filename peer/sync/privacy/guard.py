"""Checks hashed files for content that must stay on this device, as the last step before they are published."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from peer.home.holds import ALLOWED, SECRET, Hold
from peer.home.records import PathIssue
from peer.manifest import Manifest
from peer.paths import path_in_share
from peer.sharing.withdrawals import Withdrawals
from peer.storage.rows import Row
from peer.storage.store import Store
from peer.storage.tree_walk import ScanOptions
from peer.storage.withdrawn import WithdrawnContent
from peer.sync.privacy.copies import find_copies
from peer.sync.privacy.ledger import Ledger
from peer.sync.state.live_copy import LiveCopy

type GetManifest = Callable[[], Awaitable[Manifest | None]]

_WITHDRAWN_REASON: Final = "its content was withdrawn from the share"


class Verdict(NamedTuple):
    held: dict[str, PathIssue]  # The files that must not be published.
    readmitted: dict[str, Row]  # The withdrawn files to which the user has agreed. Pass them to `readmit`.


@dataclass(eq=False)
class PrivacyGuard:
    """Its methods raise `OSError` and `TrimaranError`."""

    _store: Store
    _withdrawals: Withdrawals

    async def check(
        self, live: LiveCopy, rows: Mapping[str, Row], options: ScanOptions, published: GetManifest
    ) -> Verdict:
        """Record which of the hashed `rows` must not be published. The next scan reports them as issues.

        `published` returns the version that is being changed.
        """
        held = await live.in_thread(_find_copies, live, rows, options) if live.holds.entries else {}
        withdrawn = await self._withdrawals.current(live.copy.group, _target_share_id(live))
        if withdrawn.withdrawals:
            held |= await asyncio.to_thread(_find_withdrawn, rows, withdrawn)
        if held and (manifest := await published()) is not None:
            held = await asyncio.to_thread(self._without_published, live, rows, held, manifest, withdrawn)
        agreed = await asyncio.to_thread(_agreed_files, live, rows, held, options) if held else {}
        contents = {row.content for row in agreed.values()}
        held = {path: hold for path, hold in held.items() if rows[path].content not in contents}
        await live.in_thread(_save, live, rows, options, held)
        return Verdict({path: hold.issue for path, hold in held.items()}, agreed)

    async def readmit(self, live: LiveCopy, files: Mapping[str, Row]) -> None:
        """Let the group serve withdrawn content again, just before it is published."""
        if files:
            await self._withdrawals.readmit(live.copy.group, _target_share_id(live), files)
            await live.in_thread(_allow, live, files)

    def _without_published(
        self,
        live: LiveCopy,
        rows: Mapping[str, Row],
        held: dict[str, Hold],
        manifest: Manifest,
        withdrawn: WithdrawnContent,
    ) -> dict[str, Hold]:
        """Drop the files whose content the share publishes anyway. Blocks."""
        listed = {rows[path].content for path in held}.intersection(file.file_hash for file in manifest.files)
        listed -= withdrawn.blocked_hashes(manifest)
        served = self._store.index.served_in_share(live.copy, listed)

        # An editor can list and readmit a withdrawn hash without having its content, in order to get it from an old copy.
        return {
            path: hold
            for path, hold in held.items()
            if rows[path].content not in (served if hold.withdrawal else listed)
        }


def _save(live: LiveCopy, rows: Mapping[str, Row], options: ScanOptions, held: Mapping[str, Hold]) -> None:
    ledger = Ledger(live.copy, live.holds, options)
    for path, hold in held.items():
        ledger.record(path_in_share(path), hold)
        ledger.add_content(path_in_share(path), rows[path].content)
    live.local.unreported.update(held)
    live.save_holds(ledger.result())  # This also fails if an earlier scan could not save its result.


def _allow(live: LiveCopy, paths: Iterable[str]) -> None:
    """End the holds of readmitted files, to which an option may have agreed in place of an answer. Blocks."""
    ledger = Ledger(live.copy, live.holds, ScanOptions())
    for path in ledger.entries.keys() & map(path_in_share, paths):
        ledger.record(path, Hold(ALLOWED, withdrawal=ledger.entries[path].withdrawal))
    live.save_holds(ledger.result())


def _find_withdrawn(rows: Mapping[str, Row], withdrawn: WithdrawnContent) -> dict[str, Hold]:
    return {
        path: Hold(SECRET, _WITHDRAWN_REASON, withdrawal=revision)
        for path, row in rows.items()
        if row.is_file and (revision := withdrawn.latest_revision(row.content, row.signature.size_bytes))
    }


def _target_share_id(live: LiveCopy) -> int:
    """Return the share that a publish would change, or the lost one that it would create again, or 0."""
    if head := live.view.by_name(live.name):
        return head.share_id
    return 0 if live.copy.share_id in live.view.shares else live.copy.share_id


def _agreed_files(
    live: LiveCopy, rows: Mapping[str, Row], held: Mapping[str, Hold], options: ScanOptions
) -> dict[str, Row]:
    """Return the files with withdrawn content that the user has agreed to publish, by an answer or in this command. Blocks."""
    ledger, agreed = Ledger(live.copy, live.holds, options), {}
    for path, hold in held.items():
        signature, known = rows[path].signature, ledger.entries.get(path_in_share(path), hold)
        has_answer = known.withdrawal == hold.withdrawal and known.allows(
            signature.size_bytes, signature.mtime_ns
        )
        if hold.withdrawal and (has_answer or ledger.is_answered(path_in_share(path), hold)):
            agreed[path] = rows[path]
    return agreed


def _find_copies(live: LiveCopy, rows: Mapping[str, Row], options: ScanOptions) -> dict[str, Hold]:
    ledger = Ledger(live.copy, live.holds, options)
    held = find_copies(live.copy, ledger, rows)
    live.save_holds(ledger.result())
    return held
