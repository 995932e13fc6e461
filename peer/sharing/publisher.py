"""The publisher: performs the commands `share` and `unshare`, for which `LocalSession` calls it.

To share a file or folder, it hashes the content (`storage/scanner.py`), adds the file to the group on the trackers, and
adds its record to the catalog, which offers it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.errors import is_unanswered, path_as_utf8, translate_tracker_error, translated_errors
from peer.home.pending_writes import PendingWrites
from peer.home.state_db import ShareRecord
from peer.manifest import Algorithm, Layout, Manifest
from peer.paths import PathError, check_name
from peer.sharing.catalog import ShareCatalog, SharingContext
from peer.sharing.choices import SavedChoices, changed
from peer.storage.content import Content
from peer.storage.scanner import Hasher, Scan, scan
from trimaran.errors import ConflictError, NotFoundError, TrimaranError, UsageError
from trimaran.hints import command_line
from trimaran.reports import OnProgress, Progress, ShareReport, State

log = logging.getLogger("trimaran.peer.sharing")

PROGRESS_SECONDS: Final = 0.25


class Publisher:
    def __init__(self, context: SharingContext, catalog: ShareCatalog) -> None:
        self._context = context
        self._catalog = catalog
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    async def share(
        self,
        path: Path,
        group: str,
        name: str | None,
        *,
        replace: bool,
        algorithm: str | None,
        exclude: Sequence[str] = (),
        takes_secrets: bool | None = None,
        watch: bool | None = None,
        renews: ShareRecord | None = None,
        on_progress: OnProgress,
    ) -> ShareReport:
        """Publish a file or folder to a group; see `Client.share`. The folder watch names the record that it `renews`.
        If the user has unshared or changed that share meanwhile, or the group has another version, this raises TrimaranError."""
        context = self._context
        await self._ensure_member(group)  # before hashing, which may take long
        if renews is not None:
            await self._ensure_current(renews)
        group_id = context.agent.credentials.require_group_id(group)
        real = path_as_utf8(Path(await asyncio.to_thread(os.path.realpath, path.expanduser())))
        # Macs write letters with accents as two characters; the trackers store names in one form.
        own_name, name = (
            unicodedata.normalize("NFC", Path(real).name),
            name and unicodedata.normalize("NFC", name),
        )
        if name is not None:
            _check_share_name(name)
        saved = self._saved_choices(group)
        earlier = await asyncio.to_thread(saved.earlier, real, name, own_name, group_id, replace=replace)
        choices, kept = changed(earlier, exclude, algorithm, takes_secrets=takes_secrets, watch=watch)
        if name is None and choices.name != own_name:
            kept.append(f"--name={choices.name}")
        name = choices.name
        chosen: Algorithm = "blake3" if choices.algorithm == "blake3" else "sha256"
        source = await asyncio.get_running_loop().run_in_executor(
            context.file_threads,
            lambda: scan(path, chosen, choices.exclude, takes_secrets=choices.takes_secrets),
        )
        _check_share_name(name)
        # With `replace`, the user says that the content changed, even if the files look as before.
        manifest = None if replace else await self._unchanged_manifest(source)
        if manifest is None:
            manifest = await self._hash(source, group, name, on_progress)
        if not replace:
            manifest = await self._with_mode_in_group(manifest, group, name)
        await asyncio.to_thread(context.home.save_manifest, manifest)
        if not any(record.path == str(source.path) for record in self._catalog.records.values()):
            # If the trackers do not answer, the next `share` need not hash the files again. The signatures of a version
            # that is shared from here are kept until the new one is published.
            await asyncio.to_thread(
                context.database.put_signatures, str(source.path), manifest.id, source.signatures
            )
        record = ShareRecord(
            group=group,
            name=name,
            manifest_id=manifest.id,
            user=context.user,
            origin="share",
            kind=manifest.layout.kind,
            path=str(source.path),
            size_bytes=manifest.size_bytes,
            state=State.COMPLETE,
            exclude=choices.exclude,
            takes_secrets=choices.takes_secrets,
            watch=choices.watch,
            group_id=group_id,
        )
        async with self._lock(group, name):
            if renews is not None:
                if _choices(renews) not in map(_choices, self._catalog.find(group, name)):
                    raise _changed_since_shared(group, name)
                await self._ensure_current(renews)
            file = await self.publish(manifest, group, name, replace=replace)
            record = msgspec.structs.replace(record, file_id=file.file_id)
            if renews is None:
                await asyncio.to_thread(saved.save, choices)
            async with self._catalog.replacing(record) as replaced:
                await self._catalog.save_complete(record, source.signatures, replaced)
            self._catalog.offer(record, manifest, Content(source.path, manifest.layout, source.signatures))
        await self._flush_announcements()
        return ShareReport(
            group=group,
            name=name,
            manifest_id=manifest.id,
            size_bytes=manifest.size_bytes,
            pieces=manifest.pieces,
            files=len(manifest.layout.files),
            left_out=source.left_out,
            kept=tuple(kept),
        )

    async def unshare(self, group: str, name: str) -> int:
        """Stop sharing all versions of a file. The files stay on the disk. Return the trackers' revision."""
        if not self._catalog.find(group, name):  # a row can be removed also after its group was lost
            await self._ensure_member(group)
        async with self._lock(group, name):
            await asyncio.to_thread(self._saved_choices(group).end, name)
            for record in self._find_or_raise(group, name):
                await self._catalog.delete(record)
        await self._flush_announcements()
        return self._context.agent.announcer.revision

    def _saved_choices(self, group: str) -> SavedChoices:
        records = [record for record in self._catalog.records.values() if record.group == group]
        return SavedChoices(self._context.database, group, records)

    def _lock(self, group: str, name: str) -> asyncio.Lock:
        """Return the lock under which a file is published or unshared. So the trackers and the catalog see two commands
        for one file in the same order."""
        return self._locks.setdefault((group, name), asyncio.Lock())

    def _find_or_raise(self, group: str, name: str) -> list[ShareRecord]:
        records = self._catalog.find(group, name)
        if not records:
            raise NotFoundError(
                f"This peer does not share {group}/{name}.",
                code="not-shared",
                hint=f"See what it shares with: {command_line('ps')}",
            )
        return records

    async def _ensure_current(self, record: ShareRecord) -> None:
        """Raises TrimaranError if the group has another version than that of the record."""
        with translated_errors():
            file = (await self._context.client.show_file(record.group, record.name)).file
        # After a kill or a lost answer, this peer has the manifest of its own last version, but no record of it.
        is_unrecorded = (
            file.shared_by == record.user
            and self._context.home.manifest_file(file.manifest_id).exists()
            and (record.group, record.name, file.manifest_id) not in self._catalog.records
        )
        is_same_group = self._context.agent.credentials.group_id(record.group) == record.group_id
        if (
            not is_same_group
            or record.is_before(file.file_id)
            or (file.manifest_id != record.manifest_id and not is_unrecorded)
        ):
            raise ConflictError(
                "The group has another version now.",
                code="conflict",
                hint="To put yours in its place, share it with --replace --watch.",
            )

    async def _ensure_member(self, group: str) -> None:
        """Raises TrimaranError if the user may not share in the group."""
        with translated_errors():
            await self._context.agent.ensure_token(group)

    async def _flush_announcements(self) -> None:
        """Wait until the trackers know what this peer offers now. If no tracker answers, the announcer tries again
        later. Raises TrimaranError if the trackers refuse."""
        try:
            await self._context.agent.announcer.flush()
        except TrackerError as error:
            if not is_unanswered(error):
                raise translate_tracker_error(error) from error
            log.warning("not announced yet, because no tracker answers: %s", error.message)

    async def _unchanged_manifest(self, source: Scan) -> Manifest | None:
        """Return the manifest with which this path was last shared; None if a file changed or is damaged."""
        context, path = self._context, str(source.path)
        stored = await asyncio.to_thread(context.database.signatures, path)
        if stored is None or stored[1] != source.signatures:
            return None
        manifest = await asyncio.to_thread(context.home.load_manifest, stored[0])
        return manifest if manifest is not None and manifest.layout.is_equal(source.layout) else None

    async def _hash(self, source: Scan, group: str, name: str, on_progress: OnProgress) -> Manifest:
        """Hash the files into a manifest, and report the progress. Raises TrimaranError."""
        context = self._context
        loop = asyncio.get_running_loop()
        hasher = Hasher(source, context.cores)
        size_bytes = source.layout.size_bytes
        started_at = loop.time()
        hashing = asyncio.create_task(hasher.run(context.file_threads))
        try:
            while not hashing.done():
                await asyncio.wait({hashing}, timeout=PROGRESS_SECONDS)
                done_bytes = hasher.done_bytes
                rate = done_bytes / max(loop.time() - started_at, 1e-6)
                on_progress(
                    Progress(
                        group=group,
                        name=name,
                        state=State.HASHING,
                        done_bytes=done_bytes,
                        size_bytes=size_bytes,
                        rate_bytes_per_second=rate,
                        seconds_left=(size_bytes - done_bytes) / rate if rate else None,
                        peers=0,
                        sources=[],
                    )
                )
            return hashing.result()
        finally:
            await cancel_and_wait(hashing)

    async def _with_mode_in_group(self, manifest: Manifest, group: str, name: str) -> Manifest:
        """Return the manifest of the file in the group, if that differs only in the executable bit of a single file.

        Many disks cannot store the bit, and show it for all files or for none. It must not make two versions of a file.
        """
        layout = manifest.layout
        if layout.kind != "file":
            return manifest
        (entry,) = layout.files
        other = msgspec.structs.replace(entry, executable=not entry.executable)
        with_other_mode = Layout.of("file", layout.algorithm, [other]).with_hashes(manifest.hashes)
        try:
            in_group = (await self._context.client.show_file(group, name)).file.manifest_id
        except TrackerError:
            return manifest  # there is no such file yet; or no tracker answers, as `publish` will find
        return with_other_mode if in_group == with_other_mode.id else manifest

    async def publish(self, manifest: Manifest, group: str, name: str, *, replace: bool) -> t.FileView:
        """Add the file to the group on the trackers. Raises TrimaranError."""
        layout = manifest.layout
        body = t.FileBody(
            kind=layout.kind,
            size_bytes=layout.size_bytes,
            pieces=layout.pieces,
            piece_bytes=layout.piece_bytes,
            algorithm=layout.algorithm,
            manifest_id=manifest.id,
            replace=replace,
        )
        client = self._context.client
        try:
            answer = await PendingWrites(self._context.database).once(
                f"{self._context.user}/publish/{group}/{name}",
                lambda key: client.publish_file(group, name, body, key=key),
                body=msgspec.msgpack.encode(body),
            )
        except TrackerError as error:
            if error.code == "conflict" and await self._is_own(group, name):
                raise _changed_since_shared(group, name) from error
            raise translate_tracker_error(error) from error
        return answer.file

    async def _is_own(self, group: str, name: str) -> bool:
        """Whether this user shared the file that the group has under a name."""
        with contextlib.suppress(TrackerError):
            return (await self._context.client.show_file(group, name)).file.shared_by == self._context.user
        return False


def _choices(record: ShareRecord) -> tuple[object, ...]:
    """Return what the user chose for a share."""
    return record.manifest_id, record.path, record.exclude, record.takes_secrets, record.watch


def _changed_since_shared(group: str, name: str) -> TrimaranError:
    return ConflictError(
        f"You share other content as {group}/{name} already. Nothing was changed.",
        code="conflict",
        hint="If this is the new version of it, add --replace. If not, choose another name with --name.",
    )


def _check_share_name(name: str) -> None:
    """Raises TrimaranError."""
    try:
        check_name(name)
    except PathError as error:
        raise UsageError(
            f"{name[:300]!r} cannot be the name of a share: {error.reason}.",
            code="bad-name",
            hint="Choose another with --name.",
        ) from error
