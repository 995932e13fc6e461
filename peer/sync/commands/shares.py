"""The commands `share` and `unshare`.

`share` attaches a `ShareRequest` to a working copy, and waits for the reconciler to run it. If no tracker
responds, the request is queued, and the command returns.

A *queued share* publishes what is at the path when a tracker is back. If it is rejected, it stays listed with
its error until the name is shared or unshared.
"""

from __future__ import annotations

import asyncio
import unicodedata
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from peer.errors import OutageError, path_as_utf8, require_valid_name, translated_errors
from peer.home.records import GetRequest, GroupKey, ShareRequest
from peer.sharing.offers import Offers
from peer.storage.trash import location
from peer.sync.commands.folders import Folders
from peer.sync.planning.situation import Confirm, Publish, Resend, Share
from peer.sync.publish.capture import Capturer
from peer.sync.publish.share import SharePublisher
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy, result_of_request
from peer.sync.top_level.renames import Renames
from peer.tracker.agent import TrackerAgent
from trimaran.errors import ConflictError, NotFoundError, TrimaranError, UnavailableError, usage_error
from trimaran.hints import command_line, shell_line
from trimaran.reports import OnProgress, ShareResult
from trimaran.system.entries import is_link
from trimaran.system.ownership import resolve_trusted_links
from trimaran.tasks import finish_even_if_cancelled


@dataclass(eq=False)
class Shares:
    """Implements `share` and `unshare`. Commands for the same group and name run one at a time.

    Methods must be called on the event loop. They raise `TrimaranError`, and `OSError` if the home's disk is
    full.
    """

    _agent: TrackerAgent
    _offers: Offers
    _copies: WorkingCopies
    _renames: Renames
    _share_publisher: SharePublisher
    _folders: Folders
    _capturer: Capturer

    async def name_for(self, group: str, path: Path, name: str | None = None) -> tuple[Path, str]:
        """Return the real path, and the name to share it under. A working copy keeps its share's name."""
        real = Path(path_as_utf8(await asyncio.to_thread(resolve_trusted_links, path)))
        if not real.name:
            raise usage_error(f"{real} is a whole drive. Nothing was shared.", "Share the folders on it.")
        # A link such as `latest` stands for the same share whatever it leads to.
        named = path if await asyncio.to_thread(is_link, path) else real
        # macOS writes accented letters as two code points, and the trackers store names in composed form.
        own_name = unicodedata.normalize("NFC", named.name)
        if name is None:
            key = GroupKey(group, self._agent.credentials.group_id(group) or 0)
            known = [
                live for live in self._copies.at(real.as_posix()) if live.copy.group == key and live.copy.base
            ]
            names = [live.name for live in known if not live.copy.is_removed]
            name = own_name if own_name in names or not names else names[-1]
        name = unicodedata.normalize("NFC", name)
        require_valid_name(name, hint="Choose another name with --name.")
        return real, name

    async def share(
        self,
        path: Path,
        group: str,
        name: str | None,
        request: ShareRequest,
        on_progress: OnProgress,
        *,
        is_offline: bool = False,
    ) -> ShareResult:
        """Publish a path, or queue the request if no tracker responds and the group is known.

        With `name` None, `name_for` chooses the name. `is_offline` says that the caller has already found the
        trackers unreachable, so a request for a known group is queued at once. The result of a queued request
        has `is_waiting` set. Any other version is in the history store when this returns, or `history` says why not.
        """
        agent = self._agent
        if not is_offline or agent.credentials.group_id(group) is None:
            try:
                with translated_errors():
                    await agent.ensure_token(group)
            except UnavailableError:
                if agent.credentials.group_id(group) is None:
                    raise
                is_offline = True
        key = agent.credentials.require_group(group)
        path, share_name = await self.name_for(group, path, name)
        self._copies.reject_checked_mirror(path.as_posix())
        async with self._copies.request_lock((group, share_name)):
            live = self._working_copy(key, share_name, path)
            try:
                result = await self._publish_or_queue(live, request, on_progress, is_offline=is_offline)
                if not result.is_waiting:
                    result = replace(
                        result, history=await self._capturer.capture_share(live.copy, on_progress)
                    )
            except asyncio.CancelledError:
                self._capturer.capture_later(live.copy)  # The version may be published.
                raise
            finally:
                # Drop the working copy of a failed first `share`, unless something else still needs it.
                copy = live.copy
                if not (copy.base or copy.request or copy.pending or live.task or live.synced_folder):
                    with suppress(OSError):
                        await finish_even_if_cancelled(self._copies.save_or_forget(live))
            warnings = await self._drop_queued(group, share_name, keep=live)
        inherited = result.inherited_options
        if name is None and share_name != unicodedata.normalize("NFC", path.name):
            inherited += (f"--name={shell_line(share_name)}",)
        return replace(result, inherited_options=inherited, warnings=(*result.warnings, *warnings))

    def queued_outcome(self, group: str, name: str) -> asyncio.Future[Any] | None:
        """Return the future result or error of a queued request. Dropping the request cancels it."""
        queued = [live for live in self._copies.by_name(group, name) if live.has_queued_share]
        return queued[-1].expect_outcome() if queued else None

    async def unshare(self, group: str, name: str) -> int | None:
        """Stop serving every working copy of a share, and leave its files alone.

        Returns the trackers' revision, or None if only a queued request was dropped. Raises `NotFoundError`
        if this device does not share the name.
        """
        copies = self._copies
        async with copies.request_lock((group, name)):
            had_request = any(
                isinstance(live.copy.request, ShareRequest) for live in copies.by_name(group, name)
            )
            await self._drop_queued(group, name, keep=None)
            found = [
                live
                for live in copies.by_name(group, name)
                if live.is_saved and not live.has_unfinished_download
            ]
            if not found:
                if had_request:
                    return None
                with translated_errors():
                    await self._agent.ensure_token(group)  # A non-member gets this error instead.
                hint = f"To list what it shares: {command_line('transfer list')}"
                raise NotFoundError(
                    f"This device does not share {group}/{name}.", code="not-shared", hint=hint
                )

            for live in found:
                if (folder := live.own_folder) is not None:
                    await self._folders.remove(folder)
                async with copies.suspended(live):
                    await copies.forget(live)
        # A share whose own files are gone may have been offered with those of this one.
        for live in copies:
            if live.copy.group.name == group and live.local.observation.modified:
                await self._offers.refresh(live.copy.group, live.copy.share_id)
        await self._offers.flush()
        return self._agent.announcer.revision

    def _working_copy(self, group: GroupKey, name: str, path: Path) -> LiveCopy:
        """Find or create the working copy to publish from.

        A path that is in a replica, or has an unfinished download, is rejected.
        """
        copies = self._copies
        copies.reject_replica(path)
        found = [
            live for live in copies.at(path.as_posix()) if live.copy.group == group and live.name == name
        ]
        if not found:
            live = copies.create(group, name, path)
            live.apply(transitions.share_as, name)
            return live
        # Prefer a working copy whose share has not been deleted.
        live = min(found, key=lambda live: live.copy.is_removed)
        if live.copy.staging or isinstance(live.copy.request, GetRequest):
            raise ConflictError(
                f"A download into {live.copy.path} is unfinished. Nothing was shared.",
                code="downloading",
                hint=f"Wait for it, or cancel it: {command_line('transfer cancel', live.copy.label)}",
            )
        return live

    async def _publish_or_queue(
        self, live: LiveCopy, request: ShareRequest, on_progress: OnProgress, *, is_offline: bool
    ) -> ShareResult:
        """Publish now if a tracker is reachable.

        Otherwise check the files, and save the request as queued.
        """
        head = live.view.by_name(live.copy.name)
        if not is_offline:
            with suppress(UnavailableError):
                return await self._publish(live, request, on_progress)
        # The scan lets the user learn of secrets and invalid names now.
        result = (await self._share_publisher.scan_source(live, request, head)).result
        queued = replace(
            request, seen_version_id=head.version_id if head else 0, size_bytes=result.size_bytes
        )
        await self._set_request(live, queued)
        await self._copies.save(live)
        warnings = []
        if head is not None and not request.replace:
            warnings.append(f"{head.group} has a file {head.name}. If yours differs, it needs --replace.")
        saved_at = live.copy.path if request.is_spooled else ""
        return replace(result, warnings=tuple(warnings), is_waiting=True, saved_at=saved_at)

    async def _publish(self, live: LiveCopy, request: ShareRequest, on_progress: OnProgress) -> ShareResult:
        """Hand a request to the reconciler, and wait for its result. A failure puts back the earlier request."""
        earlier = live.copy.request
        await self._set_request(live, request)
        outcome = live.expect_outcome()
        live.listeners.append(on_progress)
        try:
            while not outcome.done():
                await asyncio.wait({outcome}, timeout=self._agent.timings.tracker_probe_seconds)
                # The planner settles an earlier pending version first, and that needs a tracker.
                is_delayed = live.copy.pending and not isinstance(live.step, Share)
                if is_delayed and self._agent.trackers_unreachable:
                    raise OutageError("No tracker is reachable.", code="cluster-unavailable")
        finally:
            live.listeners.remove(on_progress)
            if live.copy.request is request:
                await finish_even_if_cancelled(self._set_request(live, None))
        try:
            result: ShareResult = result_of_request(live, outcome)
        except TrimaranError:
            live.apply(transitions.set_request, earlier)
            raise
        return result

    async def _set_request(self, live: LiveCopy, request: ShareRequest | None) -> None:
        """Replace a working copy's request, and stop a running publish, whose options may be outdated."""
        async with self._copies.suspended(live, cancels=isinstance(live.step, Share | Publish)):
            live.apply(transitions.set_request, request)
        if live.outcome is not None:
            live.outcome.cancel()
        live.failures.pop(Share, None)
        self._copies.retry_soon(live, Resend, Confirm)

    async def _drop_queued(self, group: str, name: str, keep: LiveCopy | None) -> list[str]:
        """Drop the queued requests for a name, except that of `keep`. Return what to tell the user."""
        warnings = []
        for live in self._copies.by_name(group, name):
            request = live.copy.request
            if live is keep or not isinstance(request, ShareRequest):
                continue
            await self._set_request(live, None)
            if request.is_spooled and keep is not None:
                warnings.append(
                    f"This replaces an earlier queued input, which will not be shared. {await self._trash(live)}"
                )
            await self._copies.save_or_forget(live)
        return warnings

    async def _trash(self, live: LiveCopy) -> str:
        """Move a spooled file that will not be shared to the trash if it is unused, and say where it is."""
        if live.copy.base is None and not self._copies.others_within(live):
            with suppress(OSError, TrimaranError):
                if (
                    row := await self._renames.move_to_trash(live.copy, "this piped input will not be shared")
                ) is not None:
                    return f"It is in the trash: {location(row)}"
        return f"It stays in {live.copy.path}."
