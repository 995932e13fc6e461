"""Entering a group with a link, or adding a tracker with one. `cli/main.py` calls the function.

The command first checks that the cluster of the link answers. Only then it sends the link's secret.
"""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from peer.api import Exit, TrimaranError
from peer.home.identity import load_sign_in
from trimaran.background.account import forget_account, keep_new_account
from trimaran.background.peer import is_kept_running, running_peer, stop_peer
from trimaran.background.tracker import join_as_tracker
from trimaran.commands.arguments import check_name
from trimaran.commands.questions import ask_name, ask_text, note_unused_name
from trimaran.common_options import DEFAULTS, CommonOptions, kept_ca, login_name
from trimaran.connections import has_group, peer_session, signed_in, stored_sign_in, tracker_client
from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_size
from trimaran.other_clusters import forget_group, groups_of, home_of_group, new_home, note_groups, other_homes
from trimaran.output import Output
from trimaran.settings import (
    from_environment,
    options_of_home,
    replace_trackers,
    save_trackers,
    uses_cluster_of_home,
)

from .more_trackers import check_has_no_tracker, run_new_tracker
from .start import start_with_own_port

if TYPE_CHECKING:
    from cluster.api.group_links import GroupLink, Link

FILES_SHOWN_MAX = 5
TRACKER_SECONDS_MAX = 3.0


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
    from cluster.api.group_links import GroupLink, LinkError, TrackerLink, parse_link
    from cluster.client.errors import TrackerError

    text = link or from_environment("--link") or ask_text("Paste the link: ")
    try:
        parsed = parse_link(text)
    except LinkError as error:
        raise usage_error(error.message, error.hint) from None
    first, common = common, await _home_for(common, parsed)
    if isinstance(parsed, TrackerLink):
        check_has_no_tracker(common.home_folder)
    note_unused_name(common, name)
    is_new = not common.tracker_urls
    has_new_address = parsed.tracker not in common.tracker_urls
    common = await _with_cluster_of(common, parsed)
    try:
        if isinstance(parsed, TrackerLink):
            common = await join_as_tracker(common, parsed, base_port)
        if load_sign_in(common.home_folder) is None:
            asked = await _register(common, parsed, name)
        elif isinstance(parsed, GroupLink):
            asked = await _enter(common, parsed)
    except (TrimaranError, TrackerError):
        if is_new and load_sign_in(common.home_folder) is None:  # the next link may be to another cluster
            kept_ca(common.home_folder).unlink(missing_ok=True)
        raise
    if isinstance(parsed, TrackerLink):
        await run_new_tracker(common)
        return
    if has_new_address and is_kept_running(common.home_folder):
        await stop_peer(common.home_folder)  # it may know only addresses that the tracker has left
    if await running_peer(common.home_folder) is None:
        await start_with_own_port(common)
    option = await _note_group(first, common, parsed.group)
    await _report(common, parsed.group, asked, option)


async def _home_for(common: CommonOptions, link: Link) -> CommonOptions:
    """The options with the home that belongs to the link's cluster; with a new one if there is none yet."""
    from cluster.client.errors import TrackerError

    if not common.tracker_urls:
        return common
    homes = [common, *(options_of_home(other, common) for other in other_homes(common.home_folder))]
    if not any(_has_ca_of(each, link) for each in homes):
        for each in homes:
            with suppress(TrackerError):
                async with tracker_client(each) as client:
                    await client.within(TRACKER_SECONDS_MAX).status()  # updates the CA after a rotation
    if not uses_cluster_of_home(common):
        return common
    new = options_of_home(new_home(common.home_folder, link.pin), common)
    return next((each for each in homes if _has_ca_of(each, link)), new)


def _has_ca_of(common: CommonOptions, link: Link) -> bool:
    from cluster.api.group_links import pin_of

    ca = common.ca_file
    return ca is not None and ca.exists() and pin_of(ca.read_bytes()) == link.pin


async def _note_group(first: CommonOptions, joined: CommonOptions, group: str) -> str:
    """Let the group's name lead to the home that has joined it. Return the option that commands need if it cannot.

    A link to another cluster never takes a name away from a group, because shared files would go to the wrong people.
    """
    out, home = Output.of(first), joined.home_folder
    present = home_of_group(first.home_folder, group)
    if present == home:
        return ""
    if home == first.home_folder:
        forget_group(present, group)
        out.note(
            f"From now on, commands for your other group {group} need: --home {shlex.quote(str(present))}"
        )
    elif present == first.home_folder and await has_group(first, group) is False:
        note_groups(home, {*groups_of(home), group})
    else:
        out.note(f"You may have a group {group} in another cluster, so commands for this one need --home.")
        return f" --home {shlex.quote(str(home))}"
    return ""


async def _with_cluster_of(common: CommonOptions, link: Link) -> CommonOptions:
    """The options with the cluster of the link, whose CA is then kept in the home.

    Raises `TrimaranError` if another cluster answers, or if the options name another one.
    """
    from cluster.api.durable_files import write_durably
    from cluster.client.pinned_ca import WrongClusterError, fetch_ca

    home = common.home_folder
    if common.tracker_urls:
        if _has_ca_of(common, link):
            # The link has the present address of a tracker, which may have moved to another network.
            urls = dict.fromkeys([link.tracker, *common.tracker_urls])
            common = replace(common, trackers=",".join(urls))
            replace_trackers(common)
            return common
        raise TrimaranError(
            "The link belongs to another cluster than the trackers that you named. Nothing was sent.",
            exit_code=Exit.CONFLICT,
            code="other-cluster",
            hint="Leave out --trackers, --ca and --config, also in the environment (TRIMARAN_TRACKERS).",
        )
    try:
        pem = await fetch_ca(link)
    except WrongClusterError:
        raise TrimaranError(
            f"Another cluster answers at {link.tracker}. Nothing was sent.",
            exit_code=Exit.DENIED,
            code="other-cluster",
            hint="Ask for a new link.",
        ) from None
    write_durably(kept_ca(home), pem)
    return replace(common, trackers=link.tracker)


async def _enter(common: CommonOptions, link: GroupLink) -> bool:
    """Enter the group as the signed-in user. Returns whether the user has only asked to join."""
    async with signed_in(common) as account:
        answer = await account.write(
            ("enter", link.group),
            lambda key: account.trackers.enter_group(link.group, link.secret, key=key),
        )
    return answer.asked


async def _register(common: CommonOptions, link: Link, user: str | None) -> bool:
    """Make an account with a random password, and enter the group of the link, if it has one.

    Returns whether the user has only asked to join.
    """
    from cluster.api.group_links import GroupLink

    home, asked = common.home_folder, False
    group = f" in {link.group}" if isinstance(link, GroupLink) else ""
    name = user or ask_name(f"Your name{group}", login_name())
    while True:
        account = keep_new_account(home, name)
        try:
            async with peer_session(common) as session:
                if isinstance(link, GroupLink):
                    asked = await session.register_by_link(name, account.password, link.group, link.secret)
                else:
                    await session.register(name, account.password)
                await session.login(name, account.password)
            break
        except TrimaranError as error:
            if error.outcome == "definite":
                forget_account(home)
            if error.exit_code is not Exit.CONFLICT or user or not sys.stdin.isatty():
                raise
            name = ask_name(f"{name} is taken here. Another name", f"{name}2")
    save_trackers(common)
    return asked


async def _report(common: CommonOptions, group: str, asked: bool, option: str) -> None:
    out = Output.of(common)
    if asked:
        out.answer(
            {"user": stored_sign_in(common).user, "group": group, "role": None, "asked": True},
            f"You have asked to join {group}. When an admin accepts, see its files with: trimaran files {group}{option}",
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
        lines.append(f"To get one: trimaran get {group}/{shlex.quote(files[0].name)}{option}")
        lines.append(f"To get all, also later ones: trimaran follow {group}{option}")
    else:
        lines.append(f"To share a file: trimaran share FILE --group {group}{option}")
    document = {
        "user": account.user,
        "group": group,
        "role": shown.role,
        "asked": False,
        "members": members,
        "files": files,
    }
    out.answer(document, lambda: out.lines(*lines))
