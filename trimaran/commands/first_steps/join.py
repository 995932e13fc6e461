"""Entering a group with a link, or adding a tracker with one. `cli/main.py` calls the function.

The command first checks that the cluster of the link answers. Only then it sends the link's secret (`link_use.py`).
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from state_machine.hints import command_line, shell_line
from trimaran.background.peer import is_kept_running, running_peer, stop_peer
from trimaran.commands.arguments import check_name
from trimaran.commands.questions import ask_text, confirm, note_unused_name
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import has_group, signed_in, stored_sign_in, tracker_client
from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_size
from trimaran.other_clusters import forget_group, groups_of, home_of_group, new_home, note_groups, other_homes
from trimaran.output import Output
from trimaran.settings import (
    from_environment,
    options_of_home,
    uses_cluster_of_home,
)

from .more_trackers import check_has_no_tracker, run_new_tracker
from .start import start_with_own_port

if TYPE_CHECKING:
    from pathlib import Path

    from cluster.api.group_links import Link

FILES_SHOWN_MAX = 5


async def join(
    link: Annotated[
        str, Parameter(help="The link. Without it you are asked, and the shell keeps no secret.")
    ] = "",
    /,
    *,
    name: Annotated[
        str | None, Parameter(help="Your name, if this home has no account yet.", validator=check_name)
    ] = None,
    base_port: Annotated[
        int, Parameter(help="The port of a new tracker (the first free one from 7000 on).")
    ] = 0,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Enter a group with the link that you were sent.

    You choose a name, and need no password. Then this home's peer runs in the background, until `trimaran stop`. The link may be to
    another cluster than your other groups: commands find the cluster by the group's name.

    With a link from `trimaran invite --tracker`, this machine gets a tracker of the cluster.
    """
    from cluster.api.group_links import LinkError, TrackerLink, parse_link

    from .link_use import use_link

    text = link or from_environment("--link") or ask_text("Paste the link: ")
    try:
        parsed = parse_link(text)
    except LinkError as error:
        raise usage_error(error.message, error.hint) from None
    first, common = common, await _home_for(common, parsed)
    if isinstance(parsed, TrackerLink):
        check_has_no_tracker(common.home_folder)
    elif common.home_folder == first.home_folder:
        await _ask_if_name_is_taken(first, parsed.group)
    note_unused_name(common, name)
    known = set(common.tracker_urls)
    common, asked = await use_link(common, parsed, name, base_port)
    if isinstance(parsed, TrackerLink):
        await run_new_tracker(common)
        return
    if set(common.tracker_urls) != known and is_kept_running(common.home_folder):
        await stop_peer(common.home_folder)  # it may know only addresses that the tracker has left
    if await running_peer(common.home_folder) is None:
        await start_with_own_port(common)
    await _report(common, parsed.group, asked, await _note_group(first, common, parsed.group))


async def _home_for(common: CommonOptions, link: Link) -> CommonOptions:
    """The options with the home that belongs to the link's cluster; with a new one if there is none yet."""
    from cluster.client.errors import TrackerError

    from .link_use import TRACKER_SECONDS_MAX, has_ca_of

    if not common.tracker_urls:
        return common
    homes = [common, *(options_of_home(other, common) for other in other_homes(common.home_folder))]
    if not any(has_ca_of(each, link) for each in homes):
        for each in homes:
            with suppress(TrackerError):
                async with tracker_client(each) as client:
                    await client.within(TRACKER_SECONDS_MAX).status()  # updates the CA after a rotation
    if not uses_cluster_of_home(common):
        return common
    new = options_of_home(new_home(common.home_folder, link.pin), common)
    return next((each for each in homes if has_ca_of(each, link)), new)


async def _ask_if_name_is_taken(first: CommonOptions, group: str) -> None:
    """A group of the first cluster takes its name from a group of another one. Only a person may agree to that."""
    present = home_of_group(first.home_folder, group)
    if present == first.home_folder or await has_group(options_of_home(present, first), group) is False:
        return
    taken = f"You have a group {group} in another cluster, and this link would take its name."
    if not sys.stdin.isatty():
        raise usage_error(f"{taken} Nothing was done.", "To agree, repeat the command on a terminal.")
    confirm(f"{taken} What you share in {group} then goes to other people. Join?", yes=False)


async def _note_group(first: CommonOptions, joined: CommonOptions, group: str) -> Path | None:
    """Let the group's name lead to the home that has joined it. If it cannot, return the home that commands must name.

    No link takes a name away from a group unasked, because shared files would go to the wrong people.
    """
    out, home = Output.of(first), joined.home_folder
    present = home_of_group(first.home_folder, group)
    if present == home:
        return None
    if home == first.home_folder:
        forget_group(present, group)
        out.note(f"From now on, commands for your other group {group} need: {shell_line('--home', present)}")
    elif present == first.home_folder and await has_group(first, group) is False:
        note_groups(home, {*groups_of(home), group})
    else:
        out.note(f"You may have a group {group} in another cluster, so commands for this one need --home.")
        return home
    return None


async def _report(common: CommonOptions, group: str, asked: bool, home: Path | None) -> None:
    out = Output.of(common)
    if asked:
        out.answer(
            {"user": stored_sign_in(common).user, "group": group, "role": None, "asked": True},
            f"You have asked to join {group}. When an admin accepts, see its files with: {command_line('files', group, home=home)}",
        )
        return
    async with signed_in(common) as account:
        shown = await account.trackers.list_members(group)
        members = shown.member_count
        files = (await account.trackers.list_files(group)).files
    size = format_size(sum(file.size_bytes for file in files))
    people = "1 person" if members == 1 else f"{members} people"
    lines = [f"You are in {group}: {people}, {format_count(len(files), 'file')} ({size})."]
    lines += [f"  {file.name}  {format_size(file.size_bytes)}" for file in files[:FILES_SHOWN_MAX]]
    if files:
        lines.append(f"To get one: {command_line('get', f'{group}/{files[0].name}', home=home)}")
        lines.append(f"To get all, also later ones: {command_line('follow', group, home=home)}")
    else:
        lines.append(f"To share a file: {command_line('share', 'FILE', group=group, home=home)}")
    document = {
        "user": account.user,
        "group": group,
        "role": shown.role,
        "asked": False,
        "members": members,
        "files": files,
    }
    out.answer(document, lambda: out.lines(*lines))
