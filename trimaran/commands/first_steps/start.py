"""The background peer: starting it with all that it needs, and stopping it.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from peer.api import TrimaranError
from peer.errors import not_signed_in
from peer.home.identity import load_sign_in
from state_machine.hints import command_line
from state_machine.limits import USER_NAME_CHARS_MAX
from state_machine.names import name_fault
from trimaran.background.account import keep_new_account, kept_account
from trimaran.background.at_login import do_not_start_at_login, start_at_login
from trimaran.background.peer import LOG, running_peer, start_peer, stop_peer
from trimaran.background.tracker import create_tracker, has_tracker, outside_url
from trimaran.commands.arguments import Listen, MapPort, check_name
from trimaran.commands.questions import ask_name, note_unused_name
from trimaran.common_options import DEFAULTS, CommonOptions, home_folder, login_name
from trimaran.errors import usage_error
from trimaran.other_clusters import other_homes
from trimaran.output import Output
from trimaran.processes import free_port
from trimaran.settings import (
    options_of_home,
    read_file,
    save_listen,
    save_map_port,
    save_trackers,
    uses_cluster_of_home,
)

from .status import read_status

FIRST_PEER_PORT = 7300
OTHER_HOMES_PORTS = range(7400, 9900)


async def start(
    *,
    name: Annotated[
        str | None, Parameter(help="Your name, if this home has no account yet.", validator=check_name)
    ] = None,
    listen: Listen = "",
    base_port: Annotated[
        int, Parameter(help="The port of a new tracker (the first free one from 7000 on).")
    ] = 0,
    map_port: MapPort = False,
    at_login: Annotated[bool, Parameter(help="Start it also whenever you sign in to this machine.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Keep this home's peer running in the background, until `trimaran stop`.

    It shares your files and continues your downloads. The first time you only choose a name. If no cluster is known, a
    tracker is created on this machine too, so that you can invite others to your groups. Only people whom you or
    your admins invite get an account there.
    """
    out, home = Output.of(common), common.home_folder
    note_unused_name(common, name)
    if map_port:
        save_map_port(common)
    for other in other_homes(home) if uses_cluster_of_home(common) else []:
        try:
            if await running_peer(other) is None:
                await start_peer(options_of_home(other, common))
        except TrimaranError as error:
            out.note(f"The peer of another cluster, in {other}, did not start: {error.message}")
        if at_login:
            start_at_login(other)
    peer = await running_peer(home)
    if peer is not None:
        if map_port:
            out.note(
                f"If --map-port is new, it counts from the next start: `{command_line('stop')}`, then `{command_line('start')}`"
            )
        if at_login:
            start_at_login(home)
        out.answer(
            (await read_status(common))[0] | {"started": False},
            f"The peer runs already (process {peer.pid}).",
        )
        return
    sign_in, account = load_sign_in(home), kept_account(home)
    if sign_in is None and account is None:
        if common.tracker_urls and not has_tracker(home):
            raise not_signed_in()
        name = name or ask_name("Your name", login_name())
        if fault := name_fault(name, "name"):  # before a tracker is made for an account that it would refuse
            raise usage_error(f"{fault[0].upper()}{fault[1:]}.", "Choose another name.")
        if len(name) > USER_NAME_CHARS_MAX:
            raise usage_error(
                f"A name has at most {USER_NAME_CHARS_MAX} characters.", "Choose a shorter name."
            )
        if not has_tracker(home):
            common = create_tracker(common, base_port)
            save_trackers(common)
        keep_new_account(home, name)
    await start_with_own_port(common, listen)
    if at_login:
        start_at_login(home)

    document, _ = await read_status(common)
    lines = [
        f"This machine now shares the files of {document['user']} while it is on. To end that: {command_line('stop')}"
    ]
    if has_tracker(home):
        lines.append("It also has the tracker, which others need to find the files.")
        if url := outside_url(options_of_home(home, common)):
            lines.append(f"Everyone on the internet can reach the tracker at {url}.")
        elif map_port:
            lines.append(
                f"The router opened no port, so only this network reaches it. The reason is in {home / LOG}"
            )
    lines.append(f"To see it in a browser: {command_line('open')}")
    lines.append(
        f"Next:  {command_line('share', 'FILE', group='GROUP')}     then     {command_line('invite', 'GROUP')}"
    )
    out.answer(document | {"started": True}, lambda: out.lines(*lines))


async def start_with_own_port(common: CommonOptions, listen: str = "") -> dict[str, Any]:
    """Start the background peer. At the first start it gets a port, which it keeps, so that firewalls can allow it."""
    saved = read_file(common.config, common.home).get("listen")
    if not listen and not saved:
        listen = f"0.0.0.0:{free_port(_first_port(common.home_folder))}"
    answer = await start_peer(common, listen)
    if listen and listen != saved:  # only an address that works is kept
        save_listen(common, listen)
    return answer


def _first_port(home: Path) -> int:
    """Return where a home looks for a free port. Homes begin at different ports, because that of a stopped home looks free."""
    if home == home_folder(""):
        return FIRST_PEER_PORT
    return OTHER_HOMES_PORTS[zlib.crc32(bytes(home)) % len(OTHER_HOMES_PORTS)]


async def stop(*, common: CommonOptions = DEFAULTS) -> None:
    """Stop the background peer, and the tracker of this home if it has one.

    It does not start at the next login either.
    """
    was_running = False
    for home in (*other_homes(common.home_folder), common.home_folder):
        do_not_start_at_login(home)
        was_running |= await stop_peer(home)
    Output.of(common).answer(
        {"stopped": was_running},
        f"Stopped. This machine shares nothing now. To start again: {command_line('start')}"
        if was_running
        else "No peer runs in the background.",
    )
