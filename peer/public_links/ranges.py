"""HTTP range requests (RFC 9110, section 14), for public links and the web UI's previews.

Only a single byte range is supported. A request for several ranges gets the whole file, as the RFC
permits.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

_RANGE: Final = re.compile(r"bytes=(\d{0,18})-(\d{0,18})")


def requested_range(request: web.BaseRequest, size_bytes: int, etag: str) -> range | None:
    """Return the byte range that a request selects in a file with this size and ETag.

    None means that the whole file is sent with status 200: there is no supported Range header, If-Range
    does not match, or the file is empty. An empty range means that the request is unsatisfiable (status
    416).
    """
    match = _RANGE.fullmatch(request.headers.get("Range", "").strip())
    first, last = match.groups() if match is not None else ("", "")
    if not (first or last) or size_bytes == 0 or request.headers.get("If-Range", etag) != etag:
        return None
    if first:
        stop = int(last) + 1 if last else size_bytes
        return range(int(first), min(stop, size_bytes))
    # "bytes=-N" selects the last N bytes.
    return range(max(0, size_bytes - int(last)), size_bytes)


def content_range(part: range, size_bytes: int) -> dict[str, str]:
    """Return the Content-Range header for a 206 response, or for a 416 response if `part` is empty."""
    span = f"{part.start}-{part.stop - 1}" if part else "*"
    return {"Content-Range": f"bytes {span}/{size_bytes}"}
