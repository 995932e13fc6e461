"""Entering a group with a link, signing in with one, or adding a tracker with one."""

from __future__ import annotations

import os
import sys
from typing import Annotated

from cyclopts import Parameter

from trimaran.errors import TrimaranError
from trimaran.formatting import format_count, format_size
from trimaran.hints import command_line
from trimaran.reports import JoinReport
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.arguments import check_name
from trimaran_cli.commands.questions import ask_text, confirm, with_name
from trimaran_cli.commands.replica import offer_replica
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

FILES_SHOWN_MAX = 5


def join(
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

    With a link from `trimaran invite create --device`, this computer signs in to the account that you have already.

    With a link from `trimaran invite create --tracker`, this computer gets a tracker of the cluster. If it has no account, it signs
    in as the maker of the link, and can keep their groups. With `--name`, it gets an account of its own instead.

    For example:

        trimaran join --name ben
    """
    out = Output.of(common)
    text = link or os.environ.get("TRIMARAN_LINK") or ask_text("Paste the link: ")
    with CommandClient(common) as client:

        def use_link(name: str | None, *, takes_group_name: bool = False) -> JoinReport:
            try:
                return client.join(
                    text,
                    name=name,
                    takes_group_name=takes_group_name,
                    tracker_port=base_port or None,
                    on_note=out.note,
                )
            except TrimaranError as error:
                if error.code != "group-name-taken" or not sys.stdin.isatty():
                    raise
                confirm(
                    f"{error.message} What you share under that name then goes to other people. Join?",
                    yes=False,
                )
            return use_link(name, takes_group_name=True)

        report = with_name(name, use_link)
    if report.group is None and report.tracker is None:
        out.answer(
            {"user": report.user, "computer": report.computer, "groups": report.groups},
            f"You are signed in as {report.user}, and this computer is called {report.computer}. "
            f"Your groups: {', '.join(report.groups) or 'none yet'}.",
        )
    elif (new := report.tracker) is None:
        fields = ("user", "group", "role", "asked", *(() if report.asked else ("members", "files")))
        out.answer(
            {field: getattr(report, field) for field in fields}, lambda: out.lines(*_group_lines(report))
        )
    elif new.admitted:
        out.answer(
            new,
            f"This computer now has a tracker of the cluster, and is signed in as {report.user}. {new.health}",
        )
    else:
        out.answer(
            new,
            f"This computer is signed in as {report.user}. It has a tracker, but the others have not reached it yet at {new.raft}. "
            "Allow that port in this computer's firewall; then the tracker joins by itself.",
        )
    with CommandClient(common) as client:
        offer_replica(client, out, report)


def _group_lines(report: JoinReport) -> list[str]:
    group, files, home = report.group, report.files, report.home
    if report.asked:
        return [
            f"You have asked to join {group}. When an admin accepts, see its files with: {command_line('ls', group, home=home)}"
        ]
    size = format_size(sum(file.size_bytes for file in files))
    people = "1 person" if report.members == 1 else f"{report.members} people"
    lines = [f"You are in {group}: {people}, {format_count(len(files), 'file')} ({size})."]
    lines += [f"  {file.name}  {format_size(file.size_bytes)}" for file in files[:FILES_SHOWN_MAX]]
    if not files and report.role == "reader":
        return [*lines, f"To get the files when they come: {command_line('sync add', group, home=home)}"]
    if not files:
        return [*lines, f"To share a file: {command_line('share', 'FILE', group=group, home=home)}"]
    lines.append(f"To get one: {command_line('get', f'{group}/{files[0].name}', home=home)}")
    return [*lines, f"To get all, also later ones: {command_line('sync add', group, home=home)}"]
