"""The background peer: starting it with all that it needs, and stopping it."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from state_machine.names import is_key_user
from trimaran.hints import command_line, shell_line
from trimaran.home import BACKGROUND_LOG, has_tracker
from trimaran.reports import StartReport
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.arguments import Listen, MapPort, check_name
from trimaran_cli.commands.questions import with_name
from trimaran_cli.common_options import DEFAULTS, CommonOptions, login_name
from trimaran_cli.output import Output


def start(
    *,
    name: Annotated[
        str | None, Parameter(help="Your name, if this home has no account yet.", validator=check_name)
    ] = None,
    listen: Listen = "",
    base_port: Annotated[
        int, Parameter(help="The port of a new tracker (the first free one from 7000 on).")
    ] = 0,
    map_port: MapPort = False,
    at_login: Annotated[bool, Parameter(help="Start it also whenever you sign in to this computer.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Keep Trimaran running in the background, until `trimaran stop`.

    This home's peer then shares your files and continues your downloads. The first time you only choose a name. If no cluster is known, a
    tracker is created on this computer too, so that you can invite others to your groups. Only people whom you or
    your admins invite get an account there.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        start_as = partial(
            client.start,
            listen=listen or None,
            tracker_port=base_port or None,
            map_port=map_port,
            at_login=at_login,
            on_note=out.note,
        )
        report = with_name(name, lambda name: start_as(name=name))
    if report.started:
        lines = _started_lines(report, common.home_folder / BACKGROUND_LOG if map_port else None)
    else:
        lines = [f"The peer runs already (process {report.pid})."]
        if map_port:
            out.note(
                f"If --map-port is new, it counts from the next start: `{command_line('stop')}`, then `{command_line('start')}`"
            )
    if report.login_file is not None:
        lines.append(f"It starts whenever you sign in to this computer, by {report.login_file}")
        if sys.platform == "linux":
            lines.append(
                f"To start it at boot, also if nobody signs in: {shell_line('loginctl', 'enable-linger', login_name())}"
            )
    out.answer(report, lambda: out.lines(*lines))


def _started_lines(report: StartReport, router_log: Path | None) -> list[str]:
    lines = [
        f"This computer now shares the files of {report.user} while it is on. To end that: {command_line('stop')}"
    ]
    if report.has_tracker:
        lines.append("It also has the tracker, which others need to find the files.")
        if report.outside_url is not None:
            lines.append(f"Everyone on the internet can reach the tracker at {report.outside_url}.")
        elif router_log is not None:
            lines.append(
                f"The router opened no port, so only this network reaches it. The reason is in {router_log}"
            )
    lines.append(f"To see it in a browser: {command_line('ui')}")
    if is_key_user(report.user):
        return lines
    return [
        *lines,
        f"Next:  {command_line('share', 'FILE', group='GROUP')}     then     {command_line('invite create', 'GROUP')}",
    ]


def stop(*, common: CommonOptions = DEFAULTS) -> None:
    """Stop the background peer, and the tracker of this home if it has one.

    It does not start at the next login either.
    """
    with CommandClient(common) as client:
        was_running = client.stop()
    tracker = ", and its tracker is off" if has_tracker(common.home_folder) else ""
    Output.of(common).answer(
        {"stopped": was_running},
        f"Stopped. This computer shares nothing now{tracker}. To start again: {command_line('start')}"
        if was_running
        else "No peer runs in the background.",
    )
