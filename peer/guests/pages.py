"""The pages that a browser shows for a guest link: what it is, how large, from whom, and one button.

`server.py` sends them. Names come from members, so everything is escaped, and the policy in `HEADERS` lets the browser run
no script and load nothing.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from html import escape
from typing import Final

from peer.guests.links import GuestLink, path_of
from state_machine.timestamps import rfc3339
from trimaran.formatting import format_size, format_time

ENTRIES_MAX: Final = 5000  # shown of a folder

_STYLE: Final = (
    "body{font:1rem/1.5 system-ui,sans-serif;max-width:40rem;margin:10vh auto;padding:0 1rem;color:#1b1f24;background:#fff}"
    "h1{font-size:1.5rem;overflow-wrap:anywhere}p{color:#57606a}table{width:100%;border-spacing:0 .4rem}"
    "td{overflow-wrap:anywhere}td+td{text-align:right;white-space:nowrap;color:#57606a}a{color:#0b57d0}"
    ".get{display:inline-block;margin:1rem 0;padding:.7rem 1.6rem;border-radius:.5rem;background:#0b57d0;color:#fff;"
    "text-decoration:none;font-weight:600}"
    "@media(prefers-color-scheme:dark){body{color:#e6edf3;background:#0d1117}a{color:#8ab4f8}.get{color:#fff}}"
)
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    f"style-src 'sha256-{base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()}'",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Robots-Tag": "noindex, nofollow",
}


def file_page(link: GuestLink) -> str:
    """The page of a link to a single file."""
    return _page(link.name, _about(link) + _button(f"{path_of(link)}?download=1"))


def folder_page(link: GuestLink, folder: Sequence[str], entries: Sequence[tuple[str, int, bool]]) -> str:
    """The page of a folder: `folder` is its path below the link, and each entry a name, a size and whether it is a folder."""
    rows = "".join(
        f'<tr><td><a href="{escape(path_of(link, *folder, name))}{"/" if is_folder else ""}">{_text(name)}'
        f"{'/' if is_folder else ''}</a></td><td>{format_size(size_bytes)}</td></tr>"
        for name, size_bytes, is_folder in entries[:ENTRIES_MAX]
    )
    more = len(entries) - ENTRIES_MAX
    rest = f"<p>And {more} more.</p>" if more > 0 else ""
    title = "/".join([link.name, *folder])
    return _page(title, f"{_about(link)}<table>{rows}</table>{rest}")


def gone_page() -> str:
    return _page(
        "There is nothing here",
        "<p>This link has ended, or was not copied as a whole. Ask for a new one.</p>",
    )


def _page(title: str, body: str) -> str:
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f"<title>{escape(title)}</title><style>{_STYLE}</style><h1>{_text(title)}</h1>{body}</html>"
    )


def _about(link: GuestLink) -> str:
    size, until = format_size(link.size_bytes), format_time(rfc3339(link.expires_ms))
    return f"<p>{size}, from {_text(link.made_by)}. The link works until {until}, by the sender's clock.</p>"


def _button(target: str) -> str:
    return f'<a class="get" href="{escape(target)}">Download</a>'


def _text(text: str) -> str:
    """Escape a name. Characters that change the direction of the text could make it look like another name."""
    return f"<bdi>{escape(text)}</bdi>"
