"""The verb `join`: entering a group with a link, signing in with one, or adding a tracker with one.

It finds the home for the link's cluster, and checks that this cluster answers. Only then it sends the link's secret
(`link_use.py`).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from cluster.api.invite_links import InviteLink, LinkError, parse_link
from cluster.api.tracker_health import health_in_words
from cluster.api.types import StatusAnswer
from cluster.client.errors import TrackerError
from cluster.node.config import load_config
from peer.home.account import signed_in, stored_sign_in, tracker_client
from peer.home.other_homes import forget_group, note_group
from peer.verbs.accounts import run_tracker_for_sign_in
from peer.verbs.first_steps import TRACKER_SECONDS_MAX, note_unused_name
from peer.verbs.host import Host, Port, call_peer, performs
from peer.verbs.link_use import has_ca_of, use_link
from trimaran.client import Client
from trimaran.errors import ConflictError, TrimaranError, usage_error
from trimaran.hints import command_line, shell_line
from trimaran.home import first_home, has_tracker, home_of_group, other_homes, tracker_folder
from trimaran.processes import restart_peer
from trimaran.reports import JoinReport, NewTracker, OnNote, SharedFile
from trimaran.settings import HomeOptions, options_of_home, uses_cluster_of_home

ADMITTED_SECONDS_MAX: Final = 20.0
POLL_SECONDS: Final = 0.2


@performs(Client.join)
async def join(
    host: Host,
    link: str,
    name: str | None,
    takes_group_name: bool,
    tracker_port: Port | None,
    on_note: OnNote,
) -> JoinReport:
    try:
        parsed = parse_link(link)
    except LinkError as error:
        raise usage_error(error.message, error.hint) from None
    first = host.options
    if (first_folder := first_home(first.home_folder)) != first.home_folder:
        first = options_of_home(first_folder)
    # Its tracker says which groups the user has. The link may mend what it lacks.
    with suppress(TrimaranError):
        await asyncio.to_thread(restart_peer, first)
    options = await _home_for(first, parsed)
    home = options.home_folder
    if parsed.type == "tracker":
        _check_has_no_tracker(home)
    elif parsed.type == "group" and home == first.home_folder and not takes_group_name:
        await _check_name_is_free(first, parsed.subject)
    note_unused_name(options, name, on_note)
    if parsed.type == "device" and home == host.home.folder:
        await run_tracker_for_sign_in(host)
    options, asked = await use_link(options, parsed, name, tracker_port, on_note)
    await call_peer(options, Client.start)
    if parsed.type == "tracker":
        tracker, report = await _wait_for_new_tracker(options), JoinReport(user=stored_sign_in(options).user)
        with suppress(TrackerError):  # the tracker is there, even if the cluster does not answer just now
            report = await _report_computer(options, first, on_note)
        return msgspec.structs.replace(report, tracker=tracker)
    if parsed.type == "device":
        return await _report_computer(options, first, on_note)
    is_named = await _let_name_lead_to(home, first, parsed.subject, on_note)
    return await _report(options, parsed, asked=asked, home=None if is_named else str(home))


async def _home_for(first: HomeOptions, link: InviteLink) -> HomeOptions:
    """The options with the home that belongs to the link's cluster; with a new one if there is none yet."""
    if not first.tracker_urls:
        return first
    homes = [first, *map(options_of_home, other_homes(first.home_folder))]
    if not any(has_ca_of(each, link) for each in homes):
        for each in homes:
            with suppress(TrackerError):
                async with tracker_client(each) as client:
                    await client.within(TRACKER_SECONDS_MAX).status()  # updates the CA after a rotation
    if not uses_cluster_of_home(first):
        return first
    new = options_of_home(first.home_folder / "clusters" / link.pin)
    return next((each for each in homes if has_ca_of(each, link)), new)


async def _may_have_group(options: HomeOptions, group: str) -> bool:
    """False only if the trackers say that the user is not in a group of this name, and does not ask to join it."""
    with suppress(TrackerError, TrimaranError):
        async with signed_in(options) as account:
            own = await account.trackers.within(TRACKER_SECONDS_MAX).list_own_groups()
            return any(each.name == group for each in own.groups)
    return True


async def _check_name_is_free(first: HomeOptions, group: str) -> None:
    """A group of the first cluster takes its name from a group of another one. Only a person may agree to that."""
    present = home_of_group(first.home_folder, group)
    if present != first.home_folder and await _may_have_group(options_of_home(present), group):
        raise usage_error(
            f"You have a group {group} in another cluster, and this link would take its name.",
            f"Nothing was done. To agree, type on a terminal: {command_line('join')}",
            code="group-name-taken",
        )


async def _let_name_lead_to(home: Path, first: HomeOptions, group: str, on_note: OnNote) -> bool:
    """Let the group's name lead to the home that has joined it, and return whether it does.

    No link takes a name away from a group unasked, because shared files would go to the wrong people.
    """
    present = home_of_group(first.home_folder, group)
    if present == home:
        return True
    if home == first.home_folder:
        await asyncio.to_thread(forget_group, present, group)
        on_note(f"From now on, commands for your other group {group} need: {shell_line('--home', present)}")
        return True
    if present == first.home_folder and not await _may_have_group(first, group):
        await asyncio.to_thread(note_group, home, group)
        return True
    on_note(f"You may have a group {group} in another cluster, so commands for this one need --home.")
    return False


async def _report(options: HomeOptions, link: InviteLink, *, asked: bool, home: str | None) -> JoinReport:
    async with signed_in(options) as account:
        report = JoinReport(user=account.user, group=link.subject, asked=asked, home=home)
        if asked:
            return report
        shown = await account.trackers.list_members(link.subject)
        listed = await account.trackers.list_files(link.subject)
    files = msgspec.convert(listed.files, list[SharedFile], from_attributes=True)
    return msgspec.structs.replace(report, role=shown.role, members=shown.member_count, files=files)


async def _report_computer(options: HomeOptions, first: HomeOptions, on_note: OnNote) -> JoinReport:
    async with signed_in(options) as account:
        groups = [each.name for each in (await account.trackers.list_own_groups()).groups if each.role]
        peers = (await account.trackers.list_peers()).peers
    if options.home_folder != first.home_folder:
        for group in groups:
            await _let_name_lead_to(options.home_folder, first, group, on_note)
    computer = next((peer.name for peer in peers if peer.current), None)
    return JoinReport(user=account.user, computer=computer, groups=groups)


def _check_has_no_tracker(home: Path) -> None:
    if has_tracker(home):
        raise ConflictError(
            "This home has a tracker already.",
            code="has-tracker",
            hint="Use the link on another computer: a second tracker helps only where it can fail alone.",
        )


async def _wait_for_new_tracker(options: HomeOptions) -> NewTracker:
    """Wait until the cluster has admitted the tracker that was just created."""
    config = load_config(tracker_folder(options.home_folder), environment={})
    status: StatusAnswer | None = None
    async with tracker_client(options) as client:
        with suppress(TimeoutError):
            async with asyncio.timeout(ADMITTED_SECONDS_MAX):
                while status is None or not status.ready:
                    await asyncio.sleep(POLL_SECONDS)
                    with suppress(TrackerError):
                        status = await client.status(at=config.http)
    return NewTracker(
        tracker=config.node_id,
        address=config.http,
        raft=str(config.raft),
        admitted=status is not None and status.ready,
        health=health_in_words({node.id: node.reachable for node in status.nodes}) if status else "",
    )
