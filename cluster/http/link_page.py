"""The page that a browser shows for a clicked link. `dispatcher.py` sends it.

Anybody can ask for it, so it names no person and no group. The secret of the link stays in the browser, behind the `#`.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web

from trimaran.hints import command_line

LINK_PATHS: Final = frozenset({"/join", "/tracker", "/device"})

_TEXT: Final = f"""You are invited to share files with Trimaran.

This link is for the program Trimaran, not for a browser. It has not been used up.

1. Install Trimaran on your computer (Linux or macOS). If you do not have it,
   ask the person who invited you for its folder, and type there:

       pipx install .

2. Type this in a terminal:

       {command_line("join")}

3. When it asks for the link, paste the whole link that you were sent.
"""


def link_page() -> web.Response:
    return web.Response(text=_TEXT, headers={"X-Content-Type-Options": "nosniff"})
