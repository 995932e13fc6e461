"""Streams a shared file to the browser for a preview, without downloading it first.

`<img>` and `<video>` elements cannot send the bearer token, so each preview gets a capability URL: an
unguessable path that gives access to one version of one file. The URL expires with the token that
requested it, or after a period without use. The web UI's checks of the origin and the OS user apply to
these URLs too.

The content comes from a group member but is served from the web UI's origin, so the browser must never
treat it as a document, script or stylesheet. The media type comes from an allowlist of image, audio and
video types, and MIME sniffing is disabled.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Final

from aiohttp import web
from msgspec import Struct

from peer.public_links.ranges import content_range, requested_range
from peer.rpc.errors import user_error
from peer.rpc.host import Host
from peer.rpc.shares import range_reads
from peer.web import browsing
from peer.web.site import HEADERS, PREVIEWS
from trimaran.errors import ErrorDocument, NotFoundError, TrimaranError, UnavailableError, usage_error
from trimaran.reports import Entry
from trimaran.tasks import cancel_and_wait

GRANTS_MAX: Final = 64
UNUSED_SECONDS_MAX: Final = 600.0
RESPONSES_MAX: Final = 16  # Concurrent responses.
# The timeout for the next block. A stalled preview occupies one of the browser's few connections.
SILENT_SECONDS_MAX: Final = 30.0
CHECK_SECONDS: Final = 0.2  # How often a response checks for a disconnect or an expired URL.
WRITE_BYTES: Final = 256 << 10  # The size of one write, and of the socket's send buffer.
# Media players request open-ended ranges, and buffers would then fetch many MiB that are never played. Such
# a request gets at most this much, and the player requests the rest later (RFC 9110, 15.3.7).
PLAYED_BYTES_MAX: Final = 1 << 20

_OCTET_STREAM: Final = "application/octet-stream"
_SVG: Final = "image/svg+xml"
_MEDIA_TYPES: Final = {
    **{extension: f"image/{extension}" for extension in ("avif", "bmp", "gif", "jpeg", "png", "webp")},
    **{extension: f"audio/{extension}" for extension in ("aac", "flac", "ogg", "wav")},
    **dict.fromkeys(("m4v", "mov", "mp4"), "video/mp4"),
    **dict.fromkeys(("mkv", "webm"), "video/webm"),
    **dict.fromkeys(("oga", "opus"), "audio/ogg"),
    "jpg": "image/jpeg",
    "m4a": "audio/mp4",
    "mp3": "audio/mpeg",
    "ogv": "video/ogg",
    "svg": _SVG,
}
_HEADERS: Final = HEADERS | {
    "Accept-Ranges": "bytes",
    "Content-Security-Policy": "sandbox; default-src 'none'; frame-ancestors 'none'",
}
# The allowed values of Sec-Fetch-Dest. Scripts, workers, stylesheets and frames are excluded.
_ALLOWED_DESTINATIONS: Final = frozenset({"audio", "document", "empty", "image", "video"})


class Preview(Struct, frozen=True):
    """The result of the action `ui.preview`."""

    address: str  # The path of the capability URL.
    kind: str  # "image", "audio", "video", or "application", which the browser tries to show as text.
    entry: Entry


class _Grant(Struct):
    entry: Entry
    token: str
    used_at: float  # Unix time, because a monotonic clock stops while the device sleeps.
    problem: ErrorDocument | None = None  # The error of the last read.


class Previews:
    """Issues preview URLs and serves them. Use it only on the event loop.

    `is_valid` tells whether a bearer token is still valid.
    """

    def __init__(self, host: Host, is_valid: Callable[[str], bool]) -> None:
        self._host = host
        self._is_valid = is_valid
        self._grants: dict[str, _Grant] = {}  # Keyed by URL path.
        self._active_responses = 0

    async def grant(self, token: str, shared: str) -> Preview:
        """Create a URL for `GROUP/NAME[@N][/PATH]` that expires with `token`. Raises TrimaranError.

        Beyond `GRANTS_MAX` URLs, the least recently used one is revoked.
        """
        entry = await browsing.stat(self._host, shared)
        if entry.kind != "file":
            raise usage_error(f"A {entry.kind} cannot be previewed.")
        address = PREVIEWS + secrets.token_urlsafe(32)
        self._grants[address] = _Grant(entry, token, time.time())
        if len(self._grants) > GRANTS_MAX:
            del self._grants[min(self._grants, key=lambda path: self._grants[path].used_at)]
        return Preview(address, _media_type(entry).partition("/")[0], entry)

    async def problem(self, address: str) -> ErrorDocument | None:
        """Return the last error of a preview URL, or None.

        The browser asks for it separately, because neither an aborted connection nor an `<img>` exposes an
        error.
        """
        return (
            self._grants[address].problem
            if self._is_usable(address)
            else ErrorDocument.from_error(_expired_error())
        )

    def _is_usable(self, address: str) -> bool:
        grant = self._grants.get(address)
        return (
            grant is not None
            and time.time() < grant.used_at + UNUSED_SECONDS_MAX
            and self._is_valid(grant.token)
        )

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Serve a preview URL, with support for range requests.

        An error before the first byte is raised as TrimaranError. A later error aborts the connection.
        """
        if not self._is_usable(request.path):
            raise _expired_error()
        if request.headers.get("Sec-Fetch-Dest", "empty") not in _ALLOWED_DESTINATIONS:
            raise web.HTTPForbidden(reason="A shared file cannot be loaded as part of the web UI.")
        grant = self._grants[request.path]
        response, part = _response_for(request, grant.entry)
        if request.method == "HEAD" or not part or (transport := request.transport) is None:
            await response.prepare(request)
            return response
        if self._active_responses >= RESPONSES_MAX:
            raise UnavailableError("Too many previews are open.", code="busy", hint="Close some of them.")
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, WRITE_BYTES)
        self._active_responses += 1
        sending = asyncio.create_task(self._send(request, response, grant, part))
        is_sent = False
        try:
            # aiohttp reports a disconnect only at the next write, and a read can block for a long time.
            while not sending.done() and not transport.is_closing() and self._is_usable(request.path):
                await asyncio.wait([sending], timeout=CHECK_SECONDS)
            is_sent = sending.done() and sending.result()
        except TrimaranError as error:
            grant.problem = ErrorDocument.from_error(error)
            if not response.prepared:
                is_sent = True  # Keep the connection open for the error response.
                raise
        finally:
            self._active_responses -= 1
            if not is_sent:
                transport.abort()  # The body is shorter than Content-Length, so it cannot look complete.
            if not sending.done():
                await cancel_and_wait(sending)
        return response

    async def _send(
        self, request: web.Request, response: web.StreamResponse, grant: _Grant, part: range
    ) -> bool:
        """Stream a byte range with backpressure, and return whether all was sent. Raises TrimaranError."""
        try:
            async with aclosing(
                range_reads.read_range(self._host, grant.entry, part.start, part.stop)
            ) as blocks:
                while (block := await _next_block(blocks)) is not None:
                    for offset in range(0, len(block), WRITE_BYTES):
                        if not self._is_usable(request.path):
                            return False
                        grant.used_at, grant.problem = time.time(), None
                        try:
                            await response.prepare(request)
                            await response.write(bytes(block[offset : offset + WRITE_BYTES]))
                        except ConnectionError:
                            return False
        except Exception as error:
            raise user_error(error, self._host.options.home_folder) from None
        return True


async def _next_block(blocks: AsyncIterator[bytes | memoryview]) -> bytes | memoryview | None:
    try:
        async with asyncio.timeout(SILENT_SECONDS_MAX):
            return await anext(blocks, None)
    except TimeoutError:
        raise UnavailableError(
            "The devices that have this file are too slow for a preview.",
            code="too-slow",
            hint="Try again, or download the file.",
        ) from None


def _response_for(request: web.Request, entry: Entry) -> tuple[web.StreamResponse, range]:
    """Return a response with its status and headers, and the byte range that its body must contain."""
    kind, etag = _media_type(entry), f'"{entry.file_hash}"'
    if kind == _SVG and request.headers.get("Sec-Fetch-Dest") != "image":
        kind = _OCTET_STREAM  # An SVG can run scripts unless it is loaded as an image.
    disposition = "attachment" if kind in (_OCTET_STREAM, _SVG) else "inline"
    headers = _HEADERS | {"Content-Type": kind, "Content-Disposition": disposition, "ETag": etag}
    part = requested_range(request, entry.size_bytes, etag)
    if part is None:
        status, part = 200, range(entry.size_bytes)
    else:
        if kind.startswith(("audio/", "video/")) and request.headers["Range"].endswith("-"):
            part = part[:PLAYED_BYTES_MAX]
        status = 206 if part else 416
        headers = headers | content_range(part, entry.size_bytes)
    response = web.StreamResponse(status=status, headers=headers)
    response.content_length = len(part)
    return response, part


def _media_type(entry: Entry) -> str:
    _, dot, extension = (entry.path or entry.name).rpartition(".")
    return _MEDIA_TYPES.get(extension.lower(), _OCTET_STREAM) if dot else _OCTET_STREAM


def _expired_error() -> TrimaranError:
    return NotFoundError("This preview has expired.", code="preview-ended", hint="Open the file again.")
