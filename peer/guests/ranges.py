"""The header `Range` of a request (RFC 9110, 14). The server for guests and the page's previews read it here."""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

_RANGE: Final = re.compile(r"bytes=(\d{0,18})-(\d{0,18})")


def asked_range(request: web.BaseRequest, size_bytes: int, tag: str) -> range | None:
    """Return the bytes that a request asks for, of a file with this ETag. The range is empty if the file is shorter.

    None means the whole file, with the status 200. Several ranges at once are answered like that, too.
    """
    asked = _RANGE.fullmatch(request.headers.get("Range", "").strip())
    first, last = asked.groups() if asked is not None else ("", "")
    if not (first or last) or size_bytes == 0 or request.headers.get("If-Range", tag) != tag:
        return None
    if first:
        return range(int(first), min(int(last) + 1 if last else size_bytes, size_bytes))
    return range(max(0, size_bytes - int(last)), size_bytes)


def content_range(part: range, size_bytes: int) -> dict[str, str]:
    """Return the header for an answer with the status 206, or with 416 if the part is empty."""
    which = f"{part.start}-{part.stop - 1}" if part else "*"
    return {"Content-Range": f"bytes {which}/{size_bytes}"}
