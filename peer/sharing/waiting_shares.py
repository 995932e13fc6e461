"""Waiting shares: a `share` that no tracker answers is saved in the home, and goes to the publisher when one is back.

Only the request is saved, so the group gets what is at the path then. A request that is rejected then stays listed with
the reason, until the user shares or unshares that name.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api.tasks import cancel_and_wait
from peer.errors import translated_errors
from peer.home.records import GroupKey
from peer.home.state_db import StateDatabase
from peer.sharing.catalog import SharingContext
from peer.sharing.choices import Given
from peer.sharing.publisher import Publisher
from peer.sharing.saved_place import put_into_trash
from peer.storage.trash import location
from trimaran.errors import ConflictError, TrimaranError, UnavailableError
from trimaran.hints import command_line
from trimaran.reports import OnProgress, ShareResult, State, Transfer

log = logging.getLogger("trimaran.peer.sharing")

RETRY_SECONDS: Final = 1.0
_PREFIX: Final = "waiting-share/"


class ShareRequest(Struct):
    """The arguments of `Client.share`. Saved in the home: fields keep their names, and new ones need a default."""

    path: str
    group: str
    name: str | None
    replace: bool
    force: bool
    message: str
    given: Given
    is_saved: bool = False  # the path is a file that was saved only for this; see `saved_place.py`
    # Of a request that waits:
    group_id: int = 0
    size_bytes: int = 0
    known_manifest_id: str | None = None  # of the version that the user meant to replace
    rejection: str = ""
    code: str = "share-pending"  # of the error, once the request has been rejected

    @property
    def setting(self) -> str:
        return f"{_PREFIX}{self.group}/{self.name}"


class WaitingShares:
    """Its methods raise TrimaranError, and OSError if the home is full."""

    def __init__(self, context: SharingContext, publisher: Publisher) -> None:
        self._context = context
        self._publisher = publisher
        self.tasks: dict[str, asyncio.Task[ShareResult | Exception]] = {}  # by the setting of each that waits
        self._turn = asyncio.Lock()  # to publish
        self._changing = asyncio.Lock()  # to replace or drop a request, so that each has at most one task

    async def start(self) -> None:
        for request in await asyncio.to_thread(_load, self._context.database):
            if not request.rejection:
                self._begin(request)

    async def share(self, request: ShareRequest, on_progress: OnProgress, *, is_offline: bool) -> ShareResult:
        """Share now, or else let the request wait. It can wait only for a group that this peer knows."""
        group_id = self._context.agent.credentials.group_id(request.group)
        if is_offline and group_id is not None:
            return await self._add(request, group_id)
        try:
            report = await self._publish(request, on_progress)
        except UnavailableError:
            if group_id is None:
                raise
            return await self._add(request, group_id)
        async with self._changing:
            earlier = await self._stop(setting := f"{_PREFIX}{report.group}/{report.name}")
            if earlier is None:
                return report
            await self._delete(setting)
            warnings = await self._give_way(earlier, request)
        return msgspec.structs.replace(report, warnings=(*report.warnings, *warnings))

    def task_of(self, group: str, name: str) -> asyncio.Task[ShareResult | Exception] | None:
        """Return the task that publishes a waiting request. It is cancelled if the request is replaced or dropped."""
        return self.tasks.get(f"{_PREFIX}{group}/{name}")

    async def drop(self, group: str, name: str) -> bool:
        """Forget the request for a name. Return whether there was one."""
        async with self._changing:
            if earlier := await self._stop(f"{_PREFIX}{group}/{name}"):
                await self._delete(earlier.setting)
        return earlier is not None

    async def _stop(self, setting: str) -> ShareRequest | None:
        """End the task of a request, and return the request if it is still saved."""
        await cancel_and_wait(self.tasks.pop(setting, None))
        body = await asyncio.to_thread(self._context.database.setting, setting)
        return None if body is None else msgspec.msgpack.decode(body, type=ShareRequest)

    async def _give_way(self, earlier: ShareRequest | None, request: ShareRequest) -> list[str]:
        """Move the saved file of a request that another has replaced into the trash. Return what to tell the user."""
        if earlier is None or not earlier.is_saved:
            return []
        context = self._context

        def real_paths() -> list[Path]:
            return [Path(each.path).resolve() for each in (earlier, request, *_load(context.database))]

        path, new_path, *waiting = await asyncio.to_thread(real_paths)
        if path == new_path:
            return []
        said = "This replaces an earlier queued input, which will not be shared."
        if not context.catalog.copies_within(str(path)) and path not in waiting:
            key = GroupKey(earlier.group, earlier.group_id)
            with suppress(OSError, TrimaranError):
                row = await put_into_trash(context, context.catalog.copy_at(key, earlier.name or "", path))
                return [f"{said} It is in the trash: {location(row)}"] if row else []
        return [f"{said} It stays in {path}."]

    async def _add(self, request: ShareRequest, group_id: int) -> ShareResult:
        """Scan the path first, so that the user hears of secrets and bad names now."""
        path, group = Path(request.path), request.group
        choices, kept = await self._publisher.choose(
            path, GroupKey(group, group_id), request.name, request.given
        )
        found = await self._publisher.scan(path, choices)
        known = self._context.agent.cache.file(group, choices.name)
        request.name, request.group_id = choices.name, group_id
        request.size_bytes = sum(seen.signature.size_bytes for seen in found.files.values())
        request.known_manifest_id = known.manifest_id if known else None
        async with self._changing:
            earlier = await self._stop(request.setting)
            await self._save(request)
            self._begin(request)
            replaced = await self._give_way(earlier, request)
        warning = f"{group} has a file {choices.name}. If yours differs, it needs --replace."
        return ShareResult(
            group=group,
            name=choices.name,
            manifest_id="",
            size_bytes=request.size_bytes,
            pieces=0,
            files=len(found.files),
            left_out=found.left_out,
            kept=tuple(kept),
            warnings=(*found.warnings, *replaced, *([warning] if known and not request.replace else [])),
            is_waiting=True,
            saved_at=request.path if request.is_saved else "",
        )

    def _begin(self, request: ShareRequest) -> None:
        self.tasks[request.setting] = self._context.run_in_background(self._finish(request))

    async def _finish(self, request: ShareRequest) -> ShareResult | Exception:
        outcome: ShareResult | Exception | None
        async with self._turn:
            try:
                while self._context.agent.trackers_unreachable or not (outcome := await self._try(request)):  # noqa: ASYNC110
                    await asyncio.sleep(RETRY_SECONDS)
                await self._delete(request.setting)
            except Exception as error:  # also a defect, which must not leave the request waiting in silence
                log.warning("%s/%s was not shared: %r", request.group, request.name, error)
                request.rejection = (
                    f"{error.message} {error.hint}" if isinstance(error, TrimaranError) else str(error)
                )
                request.code = error.code if isinstance(error, TrimaranError) else "unexpected"
                await self._save(request)
                outcome = error
        del self.tasks[request.setting]
        return outcome

    async def _try(self, request: ShareRequest) -> ShareResult | None:
        """Return None if it must wait longer. Much may have happened since the user asked for it."""
        context, group = self._context, request.group
        try:
            with translated_errors():
                token = await context.client.issue_token(group, context.peer_id)
            if token.group_id != request.group_id:
                raise ConflictError(
                    f"{group} was deleted, and another group has its name.", code="group-replaced"
                )
            current = await self._publisher.file_in_group(group, request.name or "")
            own = [copy.publishing for copy in context.catalog.find(group, request.name or "")]
            if current and current.manifest_id not in (request.known_manifest_id, *own):
                request.replace = request.force = False  # the user has not seen this version
            return await self._publish(request, lambda _: None)
        except TrimaranError as error:
            if isinstance(error, UnavailableError) or error.code in ("unauthenticated", "rate-limited"):
                return None
            raise

    async def _publish(self, request: ShareRequest, on_progress: OnProgress) -> ShareResult:
        return await self._publisher.share(
            Path(request.path),
            request.group,
            request.name,
            replace=request.replace,
            force=request.force,
            message=request.message,
            given=request.given,
            is_saved=request.is_saved,
            on_progress=on_progress,
        )

    async def _save(self, request: ShareRequest) -> None:
        await asyncio.to_thread(
            self._context.database.put_setting, request.setting, msgspec.msgpack.encode(request)
        )

    async def _delete(self, setting: str) -> None:
        await asyncio.to_thread(self._context.database.write, "DELETE FROM settings WHERE name=?", (setting,))


def _load(database: StateDatabase) -> list[ShareRequest]:
    rows = database.read("SELECT body FROM settings WHERE name GLOB ? ORDER BY name", (f"{_PREFIX}*",))
    return [msgspec.msgpack.decode(body, type=ShareRequest) for (body,) in rows]


def waiting_rows(database: StateDatabase) -> list[Transfer]:
    """Return a row of `ps` for each request. Blocks."""
    return [
        Transfer(
            group=each.group,
            name=each.name or "",
            state=State.WAITING,
            done_bytes=0,
            size_bytes=each.size_bytes,
            rate_bytes_per_second=0.0,
            peers=0,
            path=each.path,
            reason_code=each.code,
            reason=f"not shared (to cancel: `{command_line('unshare', f'{each.group}/{each.name}')}`). {each.rejection}"
            if each.rejection
            else "not shared yet; queued until a tracker is reachable",
            is_source=True,
        )
        for each in _load(database)
    ]
