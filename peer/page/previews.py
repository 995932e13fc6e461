"""Previews: the bytes of a group's file for the browser, before any download.

`<img>` and `<video>` cannot send the page's token. So `server.py` hands out an address for one file at one version. It
gives no other right, and ends with the token that asked for it, or soon after its last use. `site.py` refuses other sites
and other users here, too.

The bytes are a member's, and come from the page's own origin. So they must never be taken for a document, a script or a
style. Their type comes from the list below, which has only pictures, sound and video, and browsers may not guess another.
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

from cluster.api.tasks import cancel_and_wait
from peer.guests.ranges import asked_range, content_range
from peer.page import browsing
from peer.page.site import HEADERS, PREVIEWS
from peer.verbs import reading
from peer.verbs.errors import user_error
from peer.verbs.host import Host
from trimaran.errors import ErrorDocument, NotFoundError, TrimaranError, UnavailableError, usage_error
from trimaran.reports import Entry

ADDRESSES_MAX: Final = 64
UNUSED_SECONDS_MAX: Final = 600.0
ANSWERS_MAX: Final = 16  # that are sent at once
SILENT_SECONDS_MAX: Final = (
    30.0  # without the next bytes; meanwhile it holds one of the browser's few connections
)
CHECK_SECONDS: Final = 0.2  # between two looks whether the browser is still there, and still may read
WRITE_BYTES: Final = 256 << 10  # at once, and in the buffer of the socket
# A player asks for all the rest of a file, and the buffers on the way would take many MiB that nobody watches. So it gets
# a part, and asks again (RFC 9110, 15.3.7).
PLAYED_BYTES_MAX: Final = 1 << 20

_BYTES: Final = "application/octet-stream"
_SVG: Final = "image/svg+xml"
_TYPES: Final = {
    **{ending: f"image/{ending}" for ending in ("avif", "bmp", "gif", "jpeg", "png", "webp")},
    **{ending: f"audio/{ending}" for ending in ("aac", "flac", "ogg", "wav")},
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
# What a browser may want the bytes for (Sec-Fetch-Dest). Not for a script, a worker, a style or a frame.
_USES: Final = frozenset({"audio", "document", "empty", "image", "video"})


class Preview(Struct, frozen=True):
    address: str
    kind: str  # "image", "audio" or "video"; else "application", and the page looks whether it is text
    entry: Entry


class _Grant(Struct):
    entry: Entry
    token: str
    used_at: float  # Unix time, which also passes while the computer sleeps
    problem: ErrorDocument | None = None  # of the last reading


class Previews:
    def __init__(self, host: Host, is_valid: Callable[[str], bool]) -> None:
        self._host = host
        self._is_valid = is_valid
        self._grants: dict[str, _Grant] = {}  # by address; the oldest first
        self._answers = 0

    async def grant(self, shared: str, token: str) -> Preview:
        """Return an address for GROUP/NAME[@N][/PATH]. Raises TrimaranError."""
        entry = await browsing.stat(self._host, shared)
        if entry.kind != "file":
            raise usage_error(f"This is a {entry.kind}, and only a file has a preview.")
        address = PREVIEWS + secrets.token_urlsafe(32)
        self._grants[address] = _Grant(entry, token, time.time())
        if len(self._grants) > ADDRESSES_MAX:
            del self._grants[min(self._grants, key=lambda each: self._grants[each].used_at)]
        return Preview(address, _type_of(entry).partition("/")[0], entry)

    def problem(self, address: str) -> ErrorDocument | None:
        """Return why the bytes did not come. Neither a cut connection nor an `<img>` can tell that to the page."""
        return self._grants[address].problem if self._works(address) else ErrorDocument.of(_ended())

    def _works(self, address: str) -> bool:
        grant = self._grants.get(address)
        return (
            grant is not None
            and time.time() < grant.used_at + UNUSED_SECONDS_MAX
            and self._is_valid(grant.token)
        )

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Send a file, or the range of it that the request names. Raises TrimaranError before the first byte."""
        if not self._works(request.path):
            raise _ended()
        if request.headers.get("Sec-Fetch-Dest", "empty") not in _USES:
            raise web.HTTPForbidden(reason="A member's file is no part of the page.")
        grant = self._grants[request.path]
        response, part = _head(request, grant.entry)
        if request.method == "HEAD" or not part or (transport := request.transport) is None:
            await response.prepare(request)
            return response
        if self._answers >= ANSWERS_MAX:
            raise UnavailableError("Too many previews are open.", code="busy", hint="Close some of them.")
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, WRITE_BYTES)
        self._answers += 1
        sending, is_sent = asyncio.create_task(self._send(request, response, grant, part)), False
        try:
            # aiohttp tells a handler only at its next write that the browser is gone, and a reading may wait for long.
            while not sending.done() and not transport.is_closing() and self._works(request.path):
                await asyncio.wait([sending], timeout=CHECK_SECONDS)
            is_sent = sending.done() and sending.result()
        except TrimaranError as error:
            grant.problem = ErrorDocument.of(error)
            if not response.prepared:
                is_sent = True  # the error is the answer
                raise
        finally:
            self._answers -= 1
            if not is_sent:
                transport.abort()  # before the announced length, so it never looks complete
            if not sending.done():
                await cancel_and_wait(sending)
        return response

    async def _send(
        self, request: web.Request, response: web.StreamResponse, grant: _Grant, part: range
    ) -> bool:
        """Return whether all was sent. More is read only when the browser has taken the rest. Raises TrimaranError."""
        try:
            async with aclosing(reading.read_range(self._host, grant.entry, part.start, part.stop)) as blocks:
                while (block := await _next(blocks)) is not None:
                    for at in range(0, len(block), WRITE_BYTES):
                        if not self._works(request.path):
                            return False
                        grant.used_at, grant.problem = time.time(), None
                        try:
                            await response.prepare(request)
                            await response.write(bytes(block[at : at + WRITE_BYTES]))
                        except ConnectionError:
                            return False
        except Exception as error:
            raise user_error(error, self._host.options.home_folder) from None
        return True


async def _next(blocks: AsyncIterator[bytes | memoryview]) -> bytes | memoryview | None:
    try:
        async with asyncio.timeout(SILENT_SECONDS_MAX):
            return await anext(blocks, None)
    except TimeoutError:
        raise UnavailableError(
            "The computers that have this file send it too slowly for a preview.",
            code="too-slow",
            hint="Try again, or get the file.",
        ) from None


def _head(request: web.Request, entry: Entry) -> tuple[web.StreamResponse, range]:
    """Return an answer without its bytes, and which bytes belong to it."""
    kind, tag = _type_of(entry), f'"{entry.file_hash}"'
    if kind == _SVG and request.headers.get("Sec-Fetch-Dest") != "image":
        kind = _BYTES  # only as a picture does it run no scripts
    disposition = "attachment" if kind in (_BYTES, _SVG) else "inline"
    headers = _HEADERS | {"Content-Type": kind, "Content-Disposition": disposition, "ETag": tag}
    part = asked_range(request, entry.size_bytes, tag)
    if part is None:
        status, part = 200, range(entry.size_bytes)
    else:
        if kind.startswith(("audio/", "video/")) and request.headers["Range"].endswith("-"):
            part = part[:PLAYED_BYTES_MAX]
        status, headers = 206 if part else 416, headers | content_range(part, entry.size_bytes)
    response = web.StreamResponse(status=status, headers=headers)
    response.content_length = len(part)
    return response, part


def _type_of(entry: Entry) -> str:
    _, dot, ending = (entry.path or entry.name).rpartition(".")
    return _TYPES.get(ending.lower(), _BYTES) if dot else _BYTES


def _ended() -> TrimaranError:
    return NotFoundError(
        "This preview has ended.", code="preview-ended", hint="Open the file on the page again."
    )
