from __future__ import annotations

import os
import sys
import webbrowser
from typing import Annotated

from cyclopts import Parameter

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
    if not print_only and _has_screen():
        webbrowser.open(address)


def _has_screen() -> bool:
    """Return whether a graphical display is available. Without one, Python would start a text-mode browser."""
    return sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))
