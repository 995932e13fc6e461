"""Desktop notifications for what needs the user: conflicts, questions, requests, new folders, and sync that is stuck.

Notices are derived from the same reports that `status` shows, so no other part of the daemon knows about them, or can
be delayed by the desktop. Each notice is shown once while it lasts, and once more after a restart. A new folder is
announced only once.
"""

from __future__ import annotations

import asyncio
import html
import importlib
import logging
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote

import msgspec

from peer.embedded_tracker.node import is_only_tracker
from peer.home.saved_setting import SavedSetting
from peer.paths import base_name
from peer.rpc.admin import groups, tracker_offers
from peer.rpc.admin.daemon_health import check_health
from peer.rpc.admin.health import Health
from peer.rpc.host import Host
from peer.rpc.shares import sync_offers
from peer.rpc.shares.sync_devices import NO_SOURCE_CODES
from peer.settings import Timings, notifications_enabled
from peer.supervision.supervisor import Supervisor
from peer.web.file_manager import open_url
from state_machine.schema.names import is_key_user
from trimaran.errors import TrimaranError
from trimaran.formatting import printable
from trimaran.reports import Diagnosis, SyncFolder, SyncState
from trimaran.system import desktop

if TYPE_CHECKING:
    from desktop_notifier import DesktopNotifier

DOUBLINGS_MAX: Final = 10  # Of the pause after a notification that could not be sent.
LINES_MAX: Final = 3
REQUEST_SECONDS_MAX: Final = 5.0  # For the trackers, and for the desktop.
# Measured in `Timings.notice_seconds`: the pause between notifications, the interval at which requests are polled, and
# how long a notice must be gone before it counts as new again.
QUIET_ROUNDS: Final = 12
_SETTING: Final = "join-requests"  # The groups whose answer the user has not been told.


class Notice(NamedTuple):
    key: tuple[str, ...]  # Identifies the notice, although its text may change.
    text: str
    route: str = "sync"  # The page of the web UI on which the user can act.
    is_stall: bool = False  # It is shown only once it has lasted `Timings.stuck_seconds`.
    share_id: int = 0  # Set if it announces a two-way folder.


def tracker_notices(health: Health | None) -> Iterator[Notice]:
    """Yield the outages that this device's own tracker causes. The other members cannot end them."""
    for problem in health.problems if health else ():
        if health and problem.stops_sync and health.reader.node_id in problem.trackers:
            yield Notice((problem.code,), f"{problem.cause} {problem.remedy}", "trackers", is_stall=True)


def folder_notices(folder: SyncFolder, outage: Diagnosis | None = None) -> Iterator[Notice]:
    name = folder.name or folder.group
    for question in folder.questions:
        yield Notice((folder.folder, question.kind), f"{name}: {question.message}")
    originals = (conflict.original for conflict in folder.conflicts if conflict.code == "conflict")
    for original in dict.fromkeys(originals) if not folder.undoes_local_changes else ():
        yield Notice(
            (original,), f"{name}: {base_name(original)} was changed on two devices. Both versions are kept."
        )
    # A laptop that is offline without changes, or a file that is still being written, needs nobody.
    is_stuck = (
        folder.sync_state in (SyncState.STALLED, SyncState.BLOCKED, SyncState.PARTIAL)
        or (folder.sync_state is SyncState.OFFLINE and folder.unpublished and not folder.is_receive_only)
        or (
            folder.sync_state is SyncState.WAITING
            and any(share.code in NO_SOURCE_CODES for share in folder.skipped)
        )
    )
    if is_stuck and outage is not None and folder.sync_state is SyncState.OFFLINE:
        yield Notice((outage.code,), f"{outage.cause} {outage.remedy}", "trackers", is_stall=True)
    elif is_stuck:
        reasons = [share.reason for share in folder.skipped if not share.is_intentional]
        reason = folder.reason or next(iter(reasons), "some files cannot be synced")
        yield Notice((folder.folder,), f"{name} is not in sync: {reason}", is_stall=True)


def _request_notice(group: str, text: str) -> Notice:
    return Notice((text,), text, f"group/{quote(group, safe='')}/people")


class DesktopNotifications:
    """Collects the notices of one daemon, and shows the new ones together. Use it only on the event loop."""

    def __init__(self, host: Host, tasks: Supervisor) -> None:
        self._host = host
        self._tasks = tasks
        self._notifier: DesktopNotifier | None = None
        # All times are monotonic, so that a laptop's sleep does not count as being stuck.
        self._first_seen: dict[tuple[str, ...], float] = {}
        self._shown: dict[tuple[str, ...], float] = {}  # When each notice that was shown was last seen.
        self._quiet_until = 0.0
        self._session: dict[str, str] = {}  # The desktop's variables at the latest attempt to notify.
        self._failures = 0  # Consecutive failed attempts in that session.
        self._retry_at = 0.0
        self._requests: list[Notice] = []
        self._groups: list[str] = []  # The user's groups, which are read together with the requests.
        self._requests_due_at = 0.0
        # It is read together with the requests, while sync may be interrupted.
        self._health: Health | None = None

    def requests_changed(self) -> None:
        self._requests_due_at = 0.0

    async def run(self) -> None:
        """Check for notices until cancelled."""
        timings = self._host.settings.timings
        while True:
            await asyncio.sleep(timings.notice_seconds)
            with suppress(TrimaranError):  # The user has logged out, or the settings file is invalid.
                if self._host.running_engine is not None and await asyncio.to_thread(
                    notifications_enabled, self._host.options
                ):
                    await self._check(timings)

    async def _check(self, timings: Timings) -> None:
        quiet_seconds = QUIET_ROUNDS * timings.notice_seconds
        may_be_interrupted = await self._may_be_interrupted()
        if time.monotonic() >= self._requests_due_at:
            self._requests_due_at = time.monotonic() + quiet_seconds
            with suppress(TrimaranError, TimeoutError):
                self._requests = await asyncio.wait_for(self._read_requests(), REQUEST_SECONDS_MAX)
            self._health = await check_health(self._host) if may_be_interrupted else None
        health = self._health if may_be_interrupted else None
        notices = [*self._requests, *tracker_notices(health), *await self._new_folders()]
        for folder in await (await self._host.current_session()).synced_folders():
            notices += folder_notices(folder, health.outage if health else None)
        notices = list({notice.key: notice for notice in notices}.values())  # Many folders share an outage.

        now = time.monotonic()
        self._first_seen = {notice.key: self._first_seen.get(notice.key, now) for notice in notices}
        self._shown |= dict.fromkeys(self._shown.keys() & self._first_seen.keys(), now)
        self._shown = {key: seen_at for key, seen_at in self._shown.items() if now - seen_at < quiet_seconds}
        new = [
            notice
            for notice in notices
            if notice.key not in self._shown
            and (not notice.is_stall or now - self._first_seen[notice.key] >= timings.stuck_seconds)
        ]
        # Waiting one round lets the rest of a burst arrive.
        if now < self._quiet_until or all(self._first_seen[notice.key] == now for notice in new):
            return
        self._quiet_until = now + quiet_seconds
        await self._follow_session()
        if now < self._retry_at:
            return
        if await self._show(new):
            self._shown |= {notice.key: now for notice in new}
            self._failures = 0
            if announced := [notice.share_id for notice in new if notice.share_id]:
                with suppress(OSError):  # On a full disk, they are announced again after a restart.
                    await sync_offers.add_ids(self._host, sync_offers.ANNOUNCED_SETTING, announced)
        else:  # The desktop may still be starting. An SSH session has a bus, but never a notification service.
            self._failures = min(self._failures + 1, DOUBLINGS_MAX)
            self._retry_at = now + quiet_seconds * 2**self._failures

    async def _may_be_interrupted(self) -> bool:
        """Return whether a diagnosis is worth its requests. An idle device must cause no traffic on the network."""
        if not (await self._host.engine()).agent.has_current_views:
            return True
        # The only tracker keeps sending heartbeats to its own device if its disk is full, or if nobody else reaches it.
        return await asyncio.to_thread(is_only_tracker, self._host.options.home_folder)

    async def _follow_session(self) -> None:
        """If the user has logged in to a desktop since the last attempt, connect to it and end the backoff."""
        session = await asyncio.to_thread(desktop.session_variables)
        if session == self._session:
            return
        self._session, self._failures, self._retry_at = session, 0, 0.0
        bus = session.get(desktop.BUS_VARIABLE)
        if bus and bus != os.environ.get(desktop.BUS_VARIABLE):
            os.environ[desktop.BUS_VARIABLE] = bus  # The library has no parameter for the address.
            self._notifier = None

    async def _new_folders(self) -> list[Notice]:
        """Return a notice for each two-way folder that is on offer, and has not been announced."""
        engine = await self._host.engine()
        if is_key_user(engine.signed_in_as):
            return []
        notices = []
        for group in self._groups:
            view = engine.agent.views.by_name(group)
            if view is None or not view.is_loaded:
                continue
            heads = filter(sync_offers.is_two_way_folder, view.shares.values())
            names = {head.share_id: head.name for head in heads}
            offered = await sync_offers.open_offers(self._host, group, names)
            if offered:
                offered -= await sync_offers.saved_ids(self._host, sync_offers.ANNOUNCED_SETTING)
            for share_id in sorted(offered):
                text = f"{group} has the folder {names[share_id]}. You can sync it to this device."
                route = f"group/{quote(group, safe='')}"
                notices.append(Notice(("folder", str(share_id)), text, route, share_id=share_id))
        return notices

    async def _read_requests(self) -> list[Notice]:
        found = [
            (request.group, f"{request.user} asks to join {request.group}.")
            for request in await groups.pending_join_requests(self._host)
        ]
        roles = {group.name: group.role for group in await groups.list_groups(self._host, own=True)}
        self._groups = [group for group, role in roles.items() if role]
        for group, role in roles.items():
            approvals = await tracker_offers.pending_approvals(self._host, group, role)
            found += [(group, text) for text in approvals]
        return [_request_notice(group, text) for group, text in found] + await self._acceptances(roles)

    async def _acceptances(self, roles: Mapping[str, str | None]) -> list[Notice]:
        """Return the accepted join requests that were not shown yet. `roles` has no role for a pending request.

        The pending requests are saved, because the answer often comes while this device is off.
        """
        awaited = {group for group, role in roles.items() if not role}
        database = (await self._host.engine()).store.database
        setting = SavedSetting(database, _SETTING, lambda: msgspec.msgpack.encode(sorted(awaited)))
        saved = await asyncio.to_thread(setting.load, set[str]) or set()
        notices = []
        for group in sorted(saved):
            notice = _request_notice(group, f"Your request to join {group} was accepted.")
            if roles.get(group) and notice.key not in self._shown:
                notices.append(notice)
                awaited.add(group)
        if awaited != saved:
            setting.mark_changed()
            await setting.save()
        return notices

    async def _show(self, notices: list[Notice]) -> bool:
        """Send one notification, and return whether the desktop has taken it."""
        if self._notifier is None:
            # Most daemons never notify, so they do not load the library.
            library = await asyncio.to_thread(importlib.import_module, "desktop_notifier")
            icon = library.Icon(path=Path(__file__).parents[1] / "web/static/icon.svg")
            try:
                self._notifier = library.DesktopNotifier(app_name="Trimaran", app_icon=icon)
            except (
                ImportError,
                OSError,
                RuntimeError,
            ) as error:  # Windows Server Core has none, for example.
                logging.getLogger("trimaran.peer").info("this desktop has no notifications: %s", error)
                return False
        lines = [printable(notice.text) for notice in notices[:LINES_MAX]]
        if len(notices) > LINES_MAX:
            lines.append(f"And {len(notices) - LINES_MAX} more.")
        message = "\n".join(lines)
        if desktop.notifications_have_markup():  # Other users choose the names.
            message = html.escape(message, quote=False)
        dispatched, loop = asyncio.Event(), asyncio.get_running_loop()

        def open_first() -> None:
            self._tasks.start(self._open(notices[0].route))

        with suppress(TimeoutError):
            async with asyncio.timeout(REQUEST_SECONDS_MAX):
                await self._notifier.send(
                    "Trimaran needs your attention",
                    message,
                    on_dispatched=dispatched.set,
                    on_clicked=lambda: loop.call_soon_threadsafe(open_first),  # Windows calls it in a thread.
                )
        return dispatched.is_set()

    async def _open(self, route: str) -> None:
        with suppress(TrimaranError):
            await asyncio.to_thread(open_url, f"{await self._host.open_web_ui()}/{route}")
