"""The HTML pages of public links: a download page for a file, a folder index, and a "not found" page.

Group members choose the names on these pages, so every name is escaped, and the Content-Security-Policy forbids
scripts and external resources. It allows the inline stylesheet by its hash, so `_STYLE` must be the only style on a
page.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from html import escape
from typing import Final

from peer.public_links.records import PublicLink, link_path
from state_machine.schema.timestamps import rfc3339
from trimaran.formatting import format_size, format_time

ENTRIES_MAX: Final = 5000  # Rows in a folder index.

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


def file_page(link: PublicLink) -> str:
    button = f'<a class="get" href="{escape(link_path(link))}?download=1">Download</a>'
    return _page(link.public_name, _summary(link) + button)


def folder_page(link: PublicLink, folder: Sequence[str], entries: Sequence[tuple[str, int, bool]]) -> str:
    """Return the index of the folder at the path `folder` inside a link.

    Each entry is (name, size in bytes, whether it is a folder).
    """
    rows = []
    for name, size_bytes, is_folder in entries[:ENTRIES_MAX]:
        slash = "/" if is_folder else ""
        anchor = f'<a href="{escape(link_path(link, *folder, name))}{slash}">{_isolated(name)}{slash}</a>'
        rows.append(f"<tr><td>{anchor}</td><td>{format_size(size_bytes)}</td></tr>")
    omitted = len(entries) - ENTRIES_MAX
    footer = f"<p>And {omitted} more.</p>" if omitted > 0 else ""
    title = "/".join([link.public_name, *folder])
    return _page(title, f"{_summary(link)}<table>{''.join(rows)}</table>{footer}")


def not_found_page() -> str:
    """Return the page for an unknown, expired or revoked link. It does not reveal which applies."""
    return _page(
        "Link not found",
        "<p>This link has expired, was revoked, or is incomplete. Ask the sender for a new one.</p>",
    )


def _page(title: str, body: str) -> str:
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
        f"<title>{escape(title)}</title><style>{_STYLE}</style><h1>{_isolated(title)}</h1>{body}</html>"
    )


def _summary(link: PublicLink) -> str:
    size, until = format_size(link.size_bytes), format_time(rfc3339(link.expires_ms))
    return (
        f"<p>{size}, from {_isolated(link.made_by)}. The link works until {until}, by the sender's clock.</p>"
    )


def _isolated(text: str) -> str:
    """Escape a name, and keep its bidirectional control characters from reordering the surrounding text."""
    return f"<bdi>{escape(text)}</bdi>"
