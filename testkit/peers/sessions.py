"""Runs peer sessions inside the test process, with white-box access, against in-memory trackers.

Prefer `Devices`, which drives the daemon through the public client.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec.structs import force_setattr

from peer.home.state_db import StateDatabase
from peer.process.serving import ServingHost
from peer.session.local import LocalSession
from peer.settings import FollowOptions, PeerSettings, Timings
from peer.sharing.choices import Given
from peer.verbs import browse, config, files
from testkit.trackers.in_memory import PASSWORD, Trackers
from trimaran.reports import (
    FollowReport,
    GetChoices,
    GetReport,
    GuestLinkReport,
    Limits,
    OnProgress,
    Progress,
    PsRow,
    ShareReport,
)
from trimaran.settings import HomeOptions


def ignore(progress: Progress) -> None:
    """Discard a progress update."""


def options_of(settings: PeerSettings) -> HomeOptions:
    ca, trackers = str(settings.ca or ""), ",".join(settings.trackers)
    return HomeOptions(home=str(settings.home), trackers=trackers, ca=ca, insecure=settings.insecure)


class Session(LocalSession):
    """A session that offers the most common RPC methods as plain methods, taking a group and a share name."""

    async def share(self, path: Path, group: str, name: str | None, **options: Any) -> ShareReport:
        """Publish a share. Unlike the RPC method, this never creates the group."""
        overrides = {}
        for field in Given.__struct_fields__:
            if field in options:
                overrides[field] = options.pop(field)
        given = Given(**overrides)
        return await (await self.start_engine()).publisher.share(path, group, name, given=given, **options)

    async def get(
        self, group: str, name: str, to: Path, *, on_progress: OnProgress, **choices: Any
    ) -> GetReport:
        return await files.get(host_of(self), group, name, to, GetChoices(**choices), on_progress)

    async def limits(
        self, *, up_bytes_per_second: int | None = None, down_bytes_per_second: int | None = None
    ) -> Limits:
        return await config.limits(host_of(self), up_bytes_per_second, down_bytes_per_second)

    async def unshare(self, group: str, name: str) -> int | None:
        return (await files.unshare(host_of(self), f"{group}/{name}", force=True)).revision

    async def forget_group(self, group: str) -> int:
        return await files.forget(host_of(self), group)

    async def paths_of_files(self, group: str, name: str) -> list[str]:
        found = await browse.browse(host_of(self), f"{group}/{name}", True, "", "name", False, 0, None)
        return [entry.path for entry in found.entries if entry.kind == "file"]

    async def pause(self, group: str, name: str) -> None:
        await (await self.start_engine()).downloads.pause(group, name)

    async def resume(self, group: str, name: str) -> None:
        await (await self.start_engine()).downloads.resume(group, name)

    async def cancel(self, group: str, name: str) -> None:
        await (await self.start_engine()).downloads.cancel(group, name)

    async def verify(self, group: str, name: str) -> PsRow:
        return await (await self.start_engine()).downloads.verify(group, name)

    async def follow(self, group: str, folder: Path, options: FollowOptions) -> FollowReport:
        return await (await self.start_engine()).follower.follow(group, folder, options)

    async def unfollow(self, group: str) -> None:
        await (await self.start_engine()).follower.unfollow(group)

    async def make_guest_link(
        self,
        group: str,
        name: str,
        valid_seconds: int,
        *,
        torrent: Path | None = None,
        on_progress: OnProgress = ignore,
    ) -> GuestLinkReport:
        return await files.create_link(host_of(self), f"{group}/{name}", valid_seconds, torrent, on_progress)

    async def end_guest_link(self, link: str) -> GuestLinkReport:
        return await files.end_link(host_of(self), link)


async def open_session(settings: PeerSettings) -> Session:
    """Lock a home in this process, and listen on its control socket. The caller must close the session."""
    host = ServingHost(options_of(settings))
    host.settings, host.make_session = settings, Session
    session = await host.session()
    assert isinstance(session, Session)
    await host.listen()
    return session


def host_of(session: LocalSession) -> ServingHost:
    assert isinstance(session.events, ServingHost)
    return session.events


async def serve(session: LocalSession) -> asyncio.Task[None]:
    """Start serving, and return a task that fails if the daemon would exit with an error.

    The caller cancels the task.
    """
    await session.serve()
    return asyncio.create_task(host_of(session).wait_for_exit())


class Peers:
    """The peers of one test. Each has a home named after its user, and is a member of the group `boats`."""

    def __init__(self, trackers: Trackers, folder: Path) -> None:
        self.trackers = trackers
        self.folder = folder
        self._owner = ""
        self._open: list[Session] = []
        self._timings = Timings()

    def set_timings(self, **changes: float) -> None:
        """Change fields of the `Timings` that all peers share, including the peers that are already running."""
        for name, seconds in changes.items():
            force_setattr(self._timings, name, seconds)

    def settings(self, user: str, **changes: object) -> PeerSettings:
        return PeerSettings(
            home=self.folder / user,
            trackers=tuple(node.url for node in self.trackers.nodes),
            insecure=True,
            listen="127.0.0.1:0",
            timings=self._timings,
            **changes,  # type: ignore[arg-type]
        )

    async def account(self, user: str, group: str = "boats") -> None:
        """Register a user. The first user creates the group, and later users join it."""
        session = await self.trackers.user(user)
        if not self._owner:
            self._owner = session
            await self.trackers.group(group, session)
        else:
            reply = await self.trackers.call("POST", f"/v1/groups/{group}/join-requests", session=session)
            assert reply.status == 200, reply.body
            await self.trackers.member(group, user, "accept", self._owner)

    @property
    def owner(self) -> str:
        return self._owner

    async def open(self, user: str, **changes: object) -> Session:
        """Return a signed-in session for the user's home. Registers the user if the home is new."""
        if not (self.folder / user / "session.json").exists():
            await self.account(user)
        return await self.add(user, **changes)

    async def add(self, user: str, password: str = PASSWORD, /, **changes: object) -> Session:
        """Like `open`, for a user who already has an account."""
        known = (self.folder / user / "session.json").exists()
        session = await open_session(self.settings(user, **changes))
        self._open.append(session)
        if not known:
            await session.login(user, password)
        return session

    async def close(self, session: Session) -> None:
        self._open.remove(session)
        await session.close()

    async def close_all(self) -> None:
        for session in self._open:
            await session.close()


async def share(session: Session, path: Path, name: str | None = None, **options: object) -> ShareReport:
    return await session.share(path, "boats", name, **{"replace": False, **options}, on_progress=ignore)


async def get(
    session: Session,
    name: str,
    folder: Path,
    *,
    down: int = 0,
    replace: bool = False,
    only: tuple[str, ...] = (),
    on_progress: Callable[[Progress], None] = ignore,
) -> GetReport:
    return await session.get(
        "boats",
        name,
        folder,
        down_bytes_per_second=down,
        checksum=False,
        replace=replace,
        only=only,
        on_progress=on_progress,
    )


def full(database: StateDatabase, is_full: bool) -> None:
    """Simulate a full disk by capping the database at its current size, or lift the cap."""
    (pages,) = database.connection.execute("PRAGMA page_count").fetchone()
    database.connection.execute(f"PRAGMA max_page_count={pages if is_full else 1 << 30}")


def names(folder: Path) -> set[str]:
    return {entry.name for entry in folder.iterdir()}


def silently_other_bytes(path: Path) -> None:
    """Overwrite a file with random bytes, keeping its size, modification time and inode."""
    before = path.stat()
    with path.open("r+b") as file:
        file.write(os.urandom(before.st_size))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
