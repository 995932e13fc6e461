"""The `join` RPC handler, which redeems a group invite, a device invite or a tracker invite.

Each cluster has its own home. The primary home serves the user's first cluster, and contains the homes of
the others. The handler picks the home whose CA matches the invite's pin, redeems the invite there, starts that home's
daemon, and records which home the group's name routes to.

Group names are unique only within a cluster, so each name routes to one home, by default the primary one. `asked`
means that the join awaits an admin's approval.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from cluster.api.invite_links import InviteLink, parse_invite_link
from cluster.api.types import StatusResponse
from cluster.client.errors import TrackerError
from cluster.node.config import load_config
from peer.embedded_tracker.node import NodeAddress, tracker_loopback_url
from peer.home.account import signed_in, stored_sign_in, tracker_client
from peer.home.group_routes import add_group_route, forget_group
from peer.rpc.admin.accounts import run_tracker_for_sign_in
from peer.rpc.admin.daemon import TRACKER_SECONDS_MAX, warn_unused_name
from peer.rpc.admin.health import check_trackers
from peer.rpc.admin.redemption import matches_ca_pin, redeem_invite, refresh_ca
from peer.rpc.host import Host, Port, call_daemon, handles
from trimaran.client import Client
from trimaran.daemon.lifecycle import restart_daemon
from trimaran.errors import ConflictError, TrimaranError, usage_error
from trimaran.hints import command_line, shell_line
from trimaran.home import has_tracker, home_for_group, nested_homes, primary_home, tracker_folder
from trimaran.reports import JoinResult, NewTracker, OnNote, SharedFile
from trimaran.settings import HomeOptions, load_home_options, uses_cluster_of_home

ADMITTED_SECONDS_MAX: Final = 20.0
POLL_SECONDS: Final = 0.2


@handles(Client.join)
async def join(
    host: Host,
    link: str,
    name: str | None,
    takes_group_name: bool,
    tracker_port: Port | None,
    on_note: OnNote,
) -> JoinResult:
    return await join_at(host, link, name, takes_group_name, NodeAddress(tracker_port), on_note)


async def join_at(
    host: Host, link: str, name: str | None, takes_group_name: bool, address: NodeAddress, on_note: OnNote
) -> JoinResult:
    """Redeem the invite `link`, and start the daemon of the home that redeemed it.

    `name` is the user name for a new account, and `address` is for a new tracker. A group in the
    primary cluster takes over a name that routes to another cluster. If the user may still be in that other
    group, this needs the confirmation `takes_group_name`.
    """
    parsed = parse_invite_link(link)
    primary = host.options
    if (primary_folder := primary_home(primary.home_folder)) != primary.home_folder:
        primary = load_home_options(primary_folder)
    # The primary home's tracker is needed to list the user's groups. A failure is ignored, because the invite may
    # fix its cause.
    with suppress(TrimaranError):
        await asyncio.to_thread(restart_daemon, primary)
    options = await _home_for(primary, parsed)
    home = options.home_folder
    if parsed.type == "tracker":
        _check_has_no_tracker(home)
    elif parsed.type == "group" and home == primary.home_folder and not takes_group_name:
        await _check_name_is_free(primary, parsed.subject)
    warn_unused_name(options, name, on_note)
    # A home that has lost its login may contain the only tracker that can redeem the invite.
    if parsed.type == "device" and home == host.home.folder:
        await run_tracker_for_sign_in(host)
    options, asked = await redeem_invite(options, parsed, name, address, on_note)
    await call_daemon(options, Client.start)
    if parsed.type == "tracker":
        tracker = await _wait_for_new_tracker(options)
        report = JoinResult(user=stored_sign_in(options).user)
        with suppress(TrackerError):  # The tracker was created even if the cluster is unreachable now.
            report = await _report_device(options, primary, on_note)
        return msgspec.structs.replace(report, tracker=tracker)
    if parsed.type == "device":
        return await _report_device(options, primary, on_note)
    is_routed = await _route_group_to(home, primary, parsed.subject, on_note)
    return await _report(options, parsed, asked=asked, home=None if is_routed else home.as_posix())


async def _home_for(primary: HomeOptions, link: InviteLink) -> HomeOptions:
    """Return the options of the home that belongs to the invite's cluster, or of a new home if there is none."""
    if not primary.tracker_urls:  # This is the user's first cluster.
        return primary
    homes = [primary, *map(load_home_options, nested_homes(primary.home_folder))]
    if not any(matches_ca_pin(options, link) for options in homes):
        for options in homes:
            await refresh_ca(options)
    if not uses_cluster_of_home(primary):
        # The caller chose a cluster explicitly. `redeem_invite` fails if the invite belongs to another one.
        return primary
    new = load_home_options(primary.home_folder / "clusters" / link.pin)
    return next((options for options in homes if matches_ca_pin(options, link)), new)


async def _may_have_group(options: HomeOptions, group: str) -> bool:
    """Return False only if the trackers confirm that the user is neither in the group nor has asked to join it."""
    with suppress(TrackerError, TrimaranError):
        async with signed_in(options) as account:
            own = await account.trackers.with_timeout(TRACKER_SECONDS_MAX).list_own_groups()
            return any(view.name == group for view in own.groups)
    return True


async def _check_name_is_free(primary: HomeOptions, group: str) -> None:
    """Raise `UsageError` if joining would reroute a name that belongs to a group in a secondary cluster."""
    routed_to = home_for_group(primary.home_folder, group)
    if routed_to != primary.home_folder and await _may_have_group(load_home_options(routed_to), group):
        raise usage_error(
            f"You have a group {group} in another cluster, and this invite would take over its name.",
            f"Nothing was done. To confirm, run in a terminal: {command_line('join')}",
            code="group-name-taken",
        )


async def _route_group_to(home: Path, primary: HomeOptions, group: str, on_note: OnNote) -> bool:
    """Route the group's name to the home that joined it, if that is safe. Return whether the name now routes there.

    An invite never takes over a name without confirmation, because files would be shared with the wrong people.
    """
    routed_to = home_for_group(primary.home_folder, group)
    if routed_to == home:
        return True
    if home == primary.home_folder:
        # Take the name from a secondary cluster. `join` has checked that this is confirmed or harmless.
        await asyncio.to_thread(forget_group, routed_to, group)
        on_note(f"From now on, commands for your other group {group} need: {shell_line('--home', routed_to)}")
        return True
    if routed_to == primary.home_folder and not await _may_have_group(primary, group):
        # The name has only the default route, and the user has no such group in the primary cluster.
        await asyncio.to_thread(add_group_route, home, group)
        return True
    on_note(f"You may have a group {group} in another cluster, so commands for this one need --home.")
    return False


async def _report(options: HomeOptions, link: InviteLink, *, asked: bool, home: str | None) -> JoinResult:
    """Describe the joined group. `home` is set if commands for the group need `--home`."""
    async with signed_in(options) as account:
        report = JoinResult(user=account.user, group=link.subject, asked=asked, home=home)
        if asked:
            return report
        shown = await account.trackers.list_members(link.subject)
        listed = await account.trackers.list_files(link.subject)
    files = msgspec.convert(listed.files, list[SharedFile], from_attributes=True)
    return msgspec.structs.replace(report, role=shown.role, members=shown.member_count, files=files)


async def _report_device(options: HomeOptions, primary: HomeOptions, on_note: OnNote) -> JoinResult:
    """Describe the new device and the user's groups. In a secondary cluster, also route their names."""
    async with signed_in(options) as account:
        groups = [view.name for view in (await account.trackers.list_own_groups()).groups if view.role]
        peers = (await account.trackers.list_peers()).peers
    if options.home_folder != primary.home_folder:
        for group in groups:
            await _route_group_to(options.home_folder, primary, group, on_note)
    device = next((peer.name for peer in peers if peer.current), None)
    return JoinResult(user=account.user, device=device, groups=groups)


def _check_has_no_tracker(home: Path) -> None:
    if has_tracker(home):
        raise ConflictError(
            "This home already has a tracker.",
            code="has-tracker",
            hint="Use the invite on another device. Two trackers on one device would fail together.",
        )


async def _wait_for_new_tracker(options: HomeOptions) -> NewTracker:
    """Wait up to `ADMITTED_SECONDS_MAX` for the cluster to admit the new tracker, and return its state."""
    config = load_config(tracker_folder(options.home_folder))
    status: StatusResponse | None = None
    async with tracker_client(options) as client:
        with suppress(TimeoutError):
            async with asyncio.timeout(ADMITTED_SECONDS_MAX):
                while status is None or not status.ready:
                    await asyncio.sleep(POLL_SECONDS)
                    with suppress(TrackerError):
                        status = await client.status(at=tracker_loopback_url(config))
        health = await check_trackers(client, options)
    return NewTracker(
        tracker=config.node_id,
        address=config.http,
        raft=str(config.raft),
        admitted=status is not None and status.ready,
        health=health.summary if status else "",
    )
