"""The `ui` command, which opens the web UI in a browser.

The daemon, the background process of this device's home (its state directory), normally serves the web UI. A
home that knows no tracker has no account yet. This process then serves a temporary welcome page, which calls
`_begin` with the user's name and invite (`link`, empty for none).
"""

from __future__ import annotations

import asyncio
import os
import sys
import webbrowser
from collections.abc import Awaitable
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trimaran.daemon.autostart import enable_autostart, install_launcher
from trimaran.settings import load_home_options
from trimaran_cli.client import CommandClient
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output


def ui(
    *,
    print_only: Annotated[bool, Parameter(name="--print", help="Only print the address.")] = False,
    common: CommonOptions = DEFAULTS,
) -> Awaitable[None] | None:
    """Open the web UI in a browser.

    The address works once, and only on this device. On first use, the web UI asks for your name and an invite, and then does
    what `start` or `join` does. It also adds Trimaran to your applications menu, and offers to start it at each login.

    For example:

        trimaran ui
    """
    out = Output.from_options(common)

    def show(address: str) -> None:
        out.result({"address": address}, f"Web UI: {address}")
        if not print_only and _has_screen():
            webbrowser.open(address)

    if not common.tracker_urls:
        from trimaran_cli.foreground import welcome  # noqa: PLC0415 - the server takes long to load

        return welcome(show, lambda *answers: asyncio.to_thread(_begin, out, common.home_folder, *answers))
    with CommandClient(common) as client:
        show(client.ui())
    return None


def _has_screen() -> bool:
    """Return whether a graphical display is available. Without one, Python would start a text-mode browser."""
    return sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def _begin(out: Output, home: Path, name: str, link: str, at_login: bool) -> str:
    """Create the account, start the daemon and install the launcher. Return the URL of its web UI."""
    with CommandClient(load_home_options(home)) as client:
        if link:
            client.join(link, name=name or None)
        else:
            client.start(name=name)
        try:
            if at_login:
                enable_autostart(home)
            install_launcher(home)
        except (
            OSError
        ) as error:  # The account exists, so the set-up must go on. Settings shows what is missing.
            out.note(f"Could not add Trimaran to your desktop: {error}")
        return client.ui()
