"""The command `open`, which shows this peer's page in a browser.

`cli/main.py` calls it.
"""

from __future__ import annotations

import os
import sys
import webbrowser
from functools import partial
from typing import Annotated

from cyclopts import Parameter

from state_machine.hints import command_line
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import peer_session, serve_until_stopped
from trimaran.output import Output
from trimaran.settings import options_of_home


async def open_page(
    *,
    print_only: Annotated[bool, Parameter(name="--print", help="Only print the address.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Open this peer's page in a browser: groups, files and transfers.

    The address counts once, and only on this machine. If no peer runs in this home, this command runs it until Ctrl-C.

    The first time, the page asks for your name and a link, and then does what `trimaran start` or `trimaran join` does.
    """
    out = Output.of(common)

    def show(address: str) -> None:
        out.answer({"address": address}, f"The page: {address}")
        if not print_only and _has_screen():
            webbrowser.open(address)

    if not common.tracker_urls:
        from peer.page.welcome import welcome

        await welcome(show, partial(_begin, common))
        return
    async with peer_session(common) as session:
        show(await session.open_page())
        if session.is_peer_run:
            return
        out.note(
            f"It is there until you press Ctrl-C. To keep it without this command: {command_line('start')}"
        )
        await serve_until_stopped(session, is_peer_run=True)


async def _begin(common: CommonOptions, name: str, link: str) -> str:
    """Make the account and start the background peer. Return the address of its page."""
    from cluster.client.errors import TrackerError
    from peer.errors import translate_tracker_error

    from .join import join
    from .start import start

    def with_saved_trackers() -> CommonOptions:
        return options_of_home(common.home_folder, common)

    try:
        if link:
            await join(link, name=name, common=with_saved_trackers())
        else:
            await start(name=name, common=with_saved_trackers())
    except TrackerError as error:
        raise translate_tracker_error(error) from error
    async with peer_session(with_saved_trackers()) as session:
        return await session.open_page()


def _has_screen() -> bool:
    """Whether a browser can open a window. Without one, Python would start a browser for terminals."""
    return sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))
