"""Detects damaged objects in a replica, so that the replica can repair them from other peers.

A version with a damaged object no longer counts as whole. A quick check verifies the objects whose size,
modification time or inode has changed, and those that failed a read. A monthly scrub verifies all objects,
which also finds bit rot.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from peer.replica.inventory import Inventory
from peer.replica.objects import StoredShare
from peer.settings import Timings
from peer.storage.rows import Signature
from peer.storage.threads import Author, FileThreads, OnRead
from trimaran.system.entries import link_status
from trimaran.tasks import wait_for_event

log = logging.getLogger("trimaran.peer.replica")

SCRUB_INTERVAL_SECONDS: Final = 30 * 86_400.0
SCRUB_PAUSE_FACTOR: Final = 4  # The monthly scrub pauses this many times as long as it reads.
CHECK_PAUSE_FACTOR: Final = 50  # The quick check pauses for this multiple of its scan's CPU time.
BATCH_SECONDS: Final = 60.0  # Verification saves its results and its position about this often.

# By file hash: the object's signature before it was read (None if it is gone), and whether it is intact.
_Results = dict[bytes, tuple[Signature | None, bool]]


@dataclass(eq=False)
class Scrubber:
    """Verifies the objects of one replica. Use only from the event loop."""

    _timings: Timings
    _file_threads: FileThreads
    _inventory: Inventory

    async def run_checks(self) -> None:
        """Run the quick check periodically, and after a failed read, until cancelled."""
        inventory = self._inventory
        while True:
            await wait_for_event(inventory.has_suspects, self._timings.rescan_seconds / 2)
            inventory.has_suspects.clear()
            scan_seconds = await self.check()
            await asyncio.sleep(CHECK_PAUSE_FACTOR * scan_seconds)

    async def check(self) -> float:
        """Verify the objects that look different or failed a read. Return the search's CPU time in seconds."""
        inventory, scan_seconds = self._inventory, 0.0
        suspects, inventory.suspects = inventory.suspects, set()

        def find_changed(share: StoredShare) -> set[bytes]:
            nonlocal scan_seconds
            if inventory.shares.get(share.id) is not share:
                return set()
            started_at, found = time.thread_time(), share.scan()
            changed = share.objects.keys() - found.keys()
            for file_hash, signature in found.items():
                # A damaged object keeps its old signature, and is not read again for every check.
                is_modified = (
                    share.objects.get(file_hash) != signature and file_hash not in share.record.damaged
                )
                if is_modified or (suspects and share.directory.object_path(file_hash) in suspects):
                    changed.add(file_hash)
            scan_seconds += time.thread_time() - started_at
            return changed

        for share in list(inventory.shares.values()):
            try:
                remaining = iter(await inventory.on_disk(find_changed, share))
                while await self._verify_batch(share, remaining, is_throttled=False):
                    pass
            except OSError as error:
                log.warning("cannot check %s: %s", share.directory.path, error.strerror)
            except BaseException:
                inventory.suspects |= suspects  # A restart checks them.
                raise
        return scan_seconds

    async def run_scrubs(self) -> None:
        """Scrub each share once a month, until cancelled."""
        while True:
            for share in sorted(self._inventory.shares.values(), key=lambda share: share.record.scrubbed_at):
                # A wrong clock may have saved a time far in the future, which also triggers a scrub.
                if abs(time.time() - share.record.scrubbed_at) > SCRUB_INTERVAL_SECONDS:
                    try:
                        # A `scrubbed_at` of 0 means that chunk lists are missing. The affected objects count
                        # as damaged until they are scrubbed, so the share is read at full speed.
                        await self.scrub(share, is_throttled=share.record.scrubbed_at > 0)
                    except OSError as error:
                        log.warning("cannot scrub %s: %s", share.directory.path, error.strerror)
            await asyncio.sleep(self._timings.rescan_seconds)

    async def scrub(self, share: StoredShare, *, is_throttled: bool) -> bool:
        """Verify the objects and repair the manifests of a share. Return False if an object is damaged.

        A throttled scrub leaves the disk idle most of the time, and resumes where an earlier scrub was
        interrupted. An unthrottled scrub starts from the beginning. Raises `OSError`.
        """
        inventory, record = self._inventory, share.record
        position = record.scrub_position if is_throttled else b""
        remaining = iter(sorted(file_hash for file_hash in list(share.objects) if file_hash > position))
        is_intact = True
        while results := await self._verify_batch(share, remaining, is_throttled=is_throttled):
            is_intact &= all(is_object_intact for _, is_object_intact in results.values())
            record.scrub_position = max(results)
            await inventory.on_disk(share.save)
        if inventory.shares.get(share.id) is share:
            await inventory.on_disk(inventory.objects.repair_manifests, share)
            record.scrubbed_at, record.scrub_position = time.time(), b""
            record.plain.manifest_id = ""  # This restores plain files that the user has deleted or replaced.
            await inventory.on_disk(share.save)
            inventory.on_change(record.name)
        return is_intact

    async def _verify_batch(
        self, share: StoredShare, remaining: Iterator[bytes], *, is_throttled: bool
    ) -> _Results:
        """Verify objects from `remaining` for about `BATCH_SECONDS`, and record and return the results.

        The result is empty if no object was left, or if the share has left the inventory.
        """
        inventory = self._inventory
        if (first := next(remaining, None)) is None:
            return {}
        started_at = resumed_at = time.monotonic()

        def throttle(_: int) -> None:
            nonlocal resumed_at
            if is_throttled and (seconds := time.monotonic() - resumed_at) > 0.05:
                time.sleep(min(seconds, 1.0) * SCRUB_PAUSE_FACTOR)
                resumed_at = time.monotonic()

        def verify(on_read: OnRead) -> _Results:
            results: _Results = {}
            for file_hash in chain([first], remaining):
                path = share.directory.object_path(file_hash)
                results[file_hash] = _signature(path), inventory.objects.is_intact(path, file_hash, on_read)
                if time.monotonic() - started_at > BATCH_SECONDS:
                    break
            return results

        author = Author(inventory.group.name, "")  # A share's objects can be from many members.
        results = await self._file_threads.run(verify, throttle, author=author)
        if await inventory.on_disk(self._apply, share, results):
            await inventory.announce([share.id])
            inventory.on_change(share.record.name)
        return results if inventory.shares.get(share.id) is share else {}

    def _apply(self, share: StoredShare, results: _Results) -> bool:
        """Update the index and the record, and return whether the set of intact objects changed. Blocks."""
        objects, damaged = self._inventory.objects, share.record.damaged
        if self._inventory.shares.get(share.id) is not share:
            return False
        share.directory.create()  # This raises if the disk is not mounted, which must not count as damage.
        has_changed = False
        for file_hash, (signature, is_intact) in results.items():
            if signature != _signature(share.directory.object_path(file_hash)):
                continue  # The object was repaired or retired meanwhile.
            is_known = file_hash in share.objects
            has_changed |= is_intact != (is_known and file_hash not in damaged)
            if signature is None:
                if is_known:
                    objects.drop(share, file_hash)
            elif is_intact:
                objects.put(share, file_hash, signature)
                damaged.discard(file_hash)
            else:
                objects.put(share, file_hash, share.objects.get(file_hash, signature))
                damaged.add(file_hash)
        if has_changed:
            objects.update_completeness(share)
            # A repaired object has a new inode, so the plain files must be linked again.
            share.record.plain.manifest_id = ""
            share.save()
        return has_changed


def _signature(path: str) -> Signature | None:
    """Return the signature of a file, or None if it does not exist. Raises OSError."""
    try:
        return Signature.from_stat(link_status(path))
    except FileNotFoundError:
        return None
