"""The verbs for the files of groups: sharing, listing, downloading and following them, and their guest links."""

from __future__ import annotations

import asyncio
import difflib
import stat
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from msgspec.structs import asdict

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.settings import FollowOptions
from peer.storage.secret_files import looks_secret
from peer.verbs import groups
from peer.verbs.host import Host, performs
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import DeniedError, IntegrityError, NotFoundError, TrimaranError, usage_error
from trimaran.hints import command_line
from trimaran.protocol import Lifetime
from trimaran.values import parse_path_in_group, parse_shared_name
from trimaran.verbs.files import Downloads, Files, GuestLinks

REVISION_SECONDS_MAX: Final = 1.0
Count = Annotated[int, msgspec.Meta(ge=0)]


@performs(Client.share)
async def share(
    host: Host,
    path: Path,
    group: str,
    name: str | None,
    replace: bool,
    exclude: tuple[str, ...],
    takes_secrets: bool | None,
    watch: bool | None,
    algorithm: Literal["sha256", "blake3"] | None,
    creates_group: bool,
    on_progress: r.OnProgress,
) -> r.ShareReport:
    await host.session()  # before a group is created: another process may have to do all this
    is_file = stat.S_ISREG((await asyncio.to_thread(path.stat)).st_mode)  # a mistyped path creates no group
    if takes_secrets is False and is_file and await asyncio.to_thread(looks_secret, path.name, path):
        raise DeniedError(
            f"{path} looks secret, and was not shared.", code="secrets", hint="To share it, add --all."
        )
    if is_group_new := await groups.is_missing(host, group):
        own = [each.name for each in await groups.list_groups(host, own=True) if each.role]
        if own and not creates_group:
            closest = ", ".join(difflib.get_close_matches(group, own, n=5, cutoff=0))
            raise NotFoundError(f"There is no group {group}. You are in: {closest}.", code="new-group")
        await groups.create(host, group)
    report = await (await host.engine()).publisher.share(
        path,
        group,
        name,
        replace=replace,
        algorithm=algorithm,
        exclude=exclude,
        takes_secrets=takes_secrets,
        watch=watch,
        on_progress=on_progress,
    )
    return msgspec.structs.replace(report, is_group_new=is_group_new)


@performs(Files.unshare)
async def unshare(host: Host, shared: str) -> r.Done:
    engine = await host.engine()
    revision = await engine.publisher.unshare(*parse_shared_name(shared))
    engine.guest_links.check()
    return r.Done(revision=revision)


@performs(Files.forget)
async def forget(host: Host, group: str) -> int:
    engine = await host.engine()
    is_member = any(each.name == group and each.role for each in await groups.list_groups(host, own=True))
    token = await groups.read(host, lambda at: at.issue_token(group, engine.peer_id)) if is_member else None
    count = await engine.forget(group, lambda group_id: token is None or group_id != token.group_id)
    if not count:
        raise usage_error(
            f"You are still in {group}, or this peer has nothing of it. Nothing was changed.",
            f"To stop sharing one file: {command_line('unshare', f'{group}/NAME')}",
        )
    return count


@performs(Files.remove)
async def remove(host: Host, shared: str) -> t.Done:
    group, name = parse_shared_name(shared)
    return await groups.write(
        host, ("remove", group, name), lambda at, key: at.remove_file(group, name, key=key)
    )


@performs(Files.list)
async def list_files(host: Host, group: str) -> list[t.FileView]:
    return (await groups.read(host, lambda at: at.list_files(group))).files


async def show_file(host: Host, shared: str) -> t.FileView:
    return (await groups.read(host, lambda at: at.show_file(*parse_shared_name(shared)))).file


@performs(Files.info)
async def info(host: Host, shared: str) -> r.FileInfo:
    file = await show_file(host, shared)
    peers = (await groups.read(host, lambda at: at.show_swarm(file.group, file.name))).peers
    return msgspec.convert(msgspec.to_builtins(file) | {"peers": peers}, r.FileInfo, from_attributes=True)


@performs(Files.list_folder)
async def list_folder(host: Host, shared: str) -> list[r.FolderFile]:
    group, name, path = parse_path_in_group(shared)
    downloads = (await host.engine()).downloads
    listed = await downloads.list_folder(group, name, foreground=await _gives_up(host))
    return [file for file in listed if not path or f"{file.path}/".startswith(f"{path}/")]


# --- downloads ----------------------------------------------------------------------------------


@performs(Client._get)
async def get(
    host: Host, group: str, name: str, to: Path, choices: r.GetChoices, on_progress: r.OnProgress
) -> r.GetReport:
    r.Limits(down_bytes_per_second=choices.down_bytes_per_second).check()
    session, downloads = await host.session(), (await host.engine()).downloads
    try:
        report = await downloads.get(
            group, name, to, **asdict(choices), on_progress=on_progress, foreground=await _gives_up(host)
        )
    except asyncio.CancelledError:
        # The user interrupted the call, so the download is paused. If the peer stops, it continues at the next start.
        if not session.is_closing:
            await downloads.interrupt(group, name)
        raise
    return msgspec.structs.replace(report, group=group, name=name)


async def _gives_up(host: Host) -> bool:
    """Whether a call gives up when no peer has its file. A peer that stays waits for ever."""
    return host.lifetime is Lifetime.ON_DEMAND or not (await host.session()).is_serving


@performs(Client.ps)
async def ps(host: Host) -> list[r.PsRow]:
    return await (await host.session()).ps()


@performs(Downloads.pause)
async def pause(host: Host, shared: str) -> r.Done:
    return await _done(host, (await host.engine()).downloads.pause(*parse_shared_name(shared)))


@performs(Downloads.resume)
async def resume(host: Host, shared: str) -> r.Done:
    return await _done(host, (await host.engine()).downloads.resume(*parse_shared_name(shared)))


@performs(Downloads.cancel)
async def cancel(host: Host, shared: str) -> r.Done:
    return await _done(host, (await host.engine()).downloads.cancel(*parse_shared_name(shared)))


async def _done(host: Host, change: Awaitable[None]) -> r.Done:
    """Make a change that concerns only this peer. The trackers are asked first: the change may end this process."""
    revision = None
    with suppress(TrackerError):
        async with host.trackers() as trackers:
            revision = (await trackers.within(REVISION_SECONDS_MAX).status()).revision
    await change
    return r.Done(revision=revision)


@performs(Downloads.verify)
async def verify(host: Host, shared: str) -> r.PsRow:
    row = await (await host.engine()).downloads.verify(*parse_shared_name(shared))
    if row.state in (r.State.CHANGED, r.State.MISSING, r.State.FAILED):
        raise IntegrityError(
            f"{shared} has changed on this machine: {row.reason or row.state.value}.",
            code="integrity",
            hint="If you changed it on purpose, share it again. If not, download it with --replace: only wrong pieces "
            "are downloaded.",
        )
    return row


@performs(Client.limits)
async def limits(host: Host, up_bytes_per_second: int | None, down_bytes_per_second: int | None) -> r.Limits:
    return await (await host.session()).limits(
        up_bytes_per_second=up_bytes_per_second, down_bytes_per_second=down_bytes_per_second
    )


# --- followed groups ----------------------------------------------------------------------------


@performs(Client.follow)
async def follow(
    host: Host,
    group: str,
    to: Path | None,
    only: tuple[str, ...],
    exclude: tuple[str, ...],
    max_size_bytes: Count,
    room_bytes: Count,
    keep_versions: Count,
    from_now: bool,
) -> r.FollowReport:
    follower = (await host.engine()).follower
    present = {report.group: report.folder for report in await follower.reports()}
    options = FollowOptions(
        only=only,
        exclude=exclude,
        max_size_bytes=max_size_bytes,
        room_bytes=room_bytes,
        keep_versions=keep_versions,
        from_now=from_now,
    )
    return await follower.follow(
        group, to or Path(present.get(group, f"~/Trimaran/{group}")).expanduser(), options
    )


@performs(Client.unfollow)
async def unfollow(host: Host, group: str) -> None:
    await (await host.engine()).follower.unfollow(group)


@performs(Client.followed)
async def followed(host: Host) -> list[r.FollowReport]:
    return await (await host.session()).followed()


# --- guest links --------------------------------------------------------------------------------


@performs(GuestLinks.create)
async def create_link(
    host: Host,
    shared: str,
    valid_seconds: t.ValidSeconds,
    torrent: Path | None,
    metalink: Path | None,
    seed: bool,
    on_progress: r.OnProgress,
) -> r.GuestLinkReport:
    group, name = parse_shared_name(shared)
    if seed and torrent is None:
        raise usage_error("--seed needs a torrent.", "Add: --torrent FILE")
    engine = await host.engine()
    link = await engine.guest_links.make(group, name, valid_seconds)
    try:
        await engine.guest_server.open()
        await engine.guest_server.descriptions.write(
            link, torrent, metalink, seed=seed, on_progress=on_progress
        )
    except BaseException:
        with suppress(TrimaranError):
            await engine.guest_links.end(link.link_id)
        raise
    return engine.guest_links.report(link)


@performs(GuestLinks.list)
async def list_links(host: Host) -> list[r.GuestLinkReport]:
    return await (await host.session()).guest_links()


@performs(GuestLinks.end)
async def end_link(host: Host, link: str) -> r.GuestLinkReport:
    links = (await host.engine()).guest_links
    return links.report(await links.end(link))
