from __future__ import annotations

import webbrowser
from typing import Annotated

from cyclopts import Parameter

from trimaran.system import desktop
from trimaran_cli.common_options import DEFAULTS, CommonOptions


def ui(
    *, print_only: Annotated[bool, Parameter(name="--print")] = False, common: CommonOptions = DEFAULTS
) -> None:
    """Open the web UI in a browser.

    The address works once, and only on this device. On first use, the web UI asks for your name and an invite, and then does
    what `start` or `join` does. It also adds Trimaran to your applications menu, and offers to start it at each login.

    For example:

        trimaran ui

    Args:
        print_only: Only print the address.
    """
    address = common.client.ui()
    common.output.result({"address": address}, f"Web UI: {address}")
    if not print_only and desktop.has_screen():  # Without a screen, Python would start a text-mode browser.
        webbrowser.open(address)
