"""The server for guests: answers browsers, download programs and BitTorrent clients that have a guest link.

`LocalSession` opens it when the first link is made, and at the next starts while there are links. It has a port of its own,
and asks `links.py` about every request and, while it sends, about every right that may have changed.

    /s/SECRET/NAME             the file; for a browser a page with a button
    /s/SECRET/FOLDER/          a page with the files in a folder
    /s/SECRET/FOLDER/PATH      a file in a folder

The addresses of files are those of a web seed (BEP 19).
"""

from __future__ import annotations

import asyncio
import errno
import hashlib
import logging
import re
import ssl
from contextlib import suppress
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from aiohttp import web
from msgspec.structs import replace

from cluster.api.network.acceptor import network_of
from peer.guests import pages
from peer.guests.links import GuestContext, GuestLink, GuestLinks
from peer.guests.ranges import asked_range, content_range
from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.settings import GuestAddress
from peer.sharing.listener import SERVER_NAME, LimitedServer
from peer.sharing.uploads import Uploads, reset
from peer.tracker.local_addresses import LocalAddresses
from trimaran.errors import Exit, TrimaranError, UsageError
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.guests")

CONNECTIONS_MAX: Final = 128
BLOCK_BYTES: Final = 1 << 20  # read at once
WRITE_SECONDS_MAX: Final = 60.0  # a guest who does not read for so long loses the connection
IDLE_SECONDS_MAX: Final = 30.0
RETRY_SECONDS: Final = 5.0  # while another program has the port
CERTIFICATE_SECONDS: Final = 3600.0  # between readings of a certificate, which is renewed from time to time
# Somewhere outside: guests are not where the trackers are.
_OUTSIDE: Final = "https://192.0.2.1"


class GuestServer:
    def __init__(self, context: GuestContext, links: GuestLinks, uploads: Uploads) -> None:
        self._context = context
        self._links = links
        self._had_links = len(links) > 0
        self._uploads = uploads
        self._transfers: dict[asyncio.Transport, GuestLink] = {}
        self._runner: web.ServerRunner | None = None
        self._http: LimitedServer | None = None
        self._opening = asyncio.Lock()
        self._port = 0
        links.on_change = self._links_changed

    # --- start and stop -------------------------------------------------------------------------

    async def open(self) -> None:
        """Accept connections, if that has not begun, and find out the present address. Raises TrimaranError."""
        async with self._opening:
            if self._http is None:
                await self._listen()
            await self._save_address()

    async def keep_open(self) -> None:
        """Open the server if there were links at the start. Try again while another program has its port."""
        is_wanted = self._had_links  # their guests are told if they have ended meanwhile
        while is_wanted:
            try:
                await self.open()
            except TrimaranError as error:
                log.warning("guest links do not work: %s", error.message)
                await asyncio.sleep(RETRY_SECONDS)
                is_wanted = len(self._links) > 0
            else:
                return

    async def _listen(self) -> None:
        address = self._links.address
        host, _, port = address.listen.rpartition(":")
        tls = await asyncio.to_thread(_tls_context, address) if address.certificate or address.key else None
        http = LimitedServer(
            self._answer,
            tls=tls,
            slots_max=CONNECTIONS_MAX,
            handler_cancellation=True,
            access_log=None,
            keepalive_timeout=IDLE_SECONDS_MAX,
        )
        runner = web.ServerRunner(http, shutdown_timeout=0.5)
        await runner.setup()
        try:
            _, self._port = await http.listen(host.strip("[]"), int(port or 0))
        except OSError as error:
            await runner.cleanup()
            in_use = error.errno == errno.EADDRINUSE
            raise TrimaranError(
                f"Guest links cannot be served at {address.listen}: "
                + ("the port is in use." if in_use else f"{error.strerror or error}."),
                exit_code=Exit.CONFLICT if in_use else Exit.USAGE,
                code="cannot-listen",
                hint="Choose another address in the setting link_listen. Links that were sent already then no longer work.",
            ) from error
        self._http, self._runner = http, runner
        if tls is not None:
            self._context.run_in_background(_keep_reading_certificate(tls, address))

    async def _save_address(self) -> None:
        """Save the port, so that it stays the same, and the URL, which changes with the network of this machine."""
        address = self._links.address
        host = address.listen.rpartition(":")[0]
        url = address.url
        if not url:
            advertised = self._context.settings.advertise
            name = urlsplit(advertised[0]).hostname if advertised else None
            local = LocalAddresses("http", name or host.strip("[]"), self._port, lambda: [_OUTSIDE])
            url = next(iter(await asyncio.to_thread(local.urls)), f"http://127.0.0.1:{self._port}")
        await self._links.save_address(replace(address, listen=f"{host}:{self._port}"), url)

    async def stop(self) -> None:
        if self._http is not None:
            await self._http.stop_listening()
        self._links.on_change = lambda: None
        for transport in list(self._transfers):
            reset(transport)
        if self._runner is not None:
            await self._runner.cleanup()
        await self._links.stop()

    def _links_changed(self) -> None:
        """End the transfers whose link has ended, or may not be served now."""
        for transport, link in list(self._transfers.items()):
            if self._links.served(link) is None:
                reset(transport)

    # --- answers --------------------------------------------------------------------------------

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request: aiohttp calls this."""
        if request.method not in ("GET", "HEAD"):
            return _plain(405, "Only GET and HEAD are possible.")
        path, _, query = request.raw_path.partition("?")
        try:
            _, kind, secret, name, *parts = [unquote(part, errors="strict") for part in path.split("/")]
        except ValueError:  # too few parts, or no UTF-8
            return _not_found()
        link = self._links.find(secret) if kind == "s" else None
        if link is None or link.name != name:
            return _not_found()
        assert self._http is not None
        self._http.prove(request.protocol, network_of(request.remote or ""))
        group = self._links.served(link)
        manifest = await asyncio.to_thread(self._context.store.manifest, link.manifest_id)
        if group is None or manifest is None:
            return _plain(
                503, "This file cannot be sent at the moment. Try again later.", {"Retry-After": "30"}
            )
        if (entry := manifest.find("/".join(parts))) is not None:
            if manifest.kind == "file" and not query and _is_browser(request):
                return _html(pages.file_page(link))
            return await self._send_file(request, link, group, entry)
        folder = parts[:-1] if parts and not parts[-1] else parts
        entries = await asyncio.to_thread(_entries, manifest, folder) if manifest.kind == "folder" else []
        if folder and not entries:
            return _not_found()
        return _html(pages.folder_page(link, folder, entries))

    async def _send_file(
        self, request: web.BaseRequest, link: GuestLink, group: GroupKey, entry: FileEntry
    ) -> web.StreamResponse:
        """Send a file, or the range of it that the request names."""
        size_bytes = entry.size_bytes
        tag = f'"{hashlib.sha256(link.secret.encode() + entry.file_hash).hexdigest()[:32]}"'
        start, end = 0, size_bytes
        headers = {
            "Accept-Ranges": "bytes",
            "Cache-Control": "private, no-transform",
            "Content-Disposition": _disposition(entry.path.rpartition("/")[2] or link.name),
            "Content-Security-Policy": "default-src 'none'; sandbox",
            "Content-Type": "application/octet-stream",
            "ETag": tag,
            "Server": SERVER_NAME,
            "Vary": "Accept",
            "X-Content-Type-Options": "nosniff",
        }
        # RFC 9110, 13.2.2. Only If-None-Match accepts a weak tag.
        if "If-Match" in request.headers and not _tags(request, "If-Match") & {"*", tag}:
            return _plain(412, "This is another version of the file.")
        if _tags(request, "If-None-Match") & {"*", tag, f"W/{tag}"}:
            return web.Response(
                status=304, headers={name: headers[name] for name in ("Cache-Control", "ETag", "Vary")}
            )
        if (part := asked_range(request, size_bytes, tag)) is not None:
            if not part:
                return _plain(416, "The file is shorter.", content_range(part, size_bytes))
            start, end = part.start, part.stop
            headers |= content_range(part, size_bytes)
        response = web.StreamResponse(status=206 if "Content-Range" in headers else 200, headers=headers)
        response.content_length = end - start
        if request.method == "HEAD":
            await response.prepare(request)
            return response
        transport = request.transport
        if transport is None or transport.is_closing():
            return response
        self._transfers[transport] = link
        try:
            if not await self._send_bytes(request, response, link, group, (entry, start, end)):
                if response.prepared:
                    raise ConnectionResetError
                return _plain(503, "This file has changed, and cannot be sent at the moment.")
        except (OSError, TimeoutError):
            reset(transport)  # only the end of the connection can report an error
            raise
        finally:
            del self._transfers[transport]
        return response

    async def _send_bytes(
        self,
        request: web.BaseRequest,
        response: web.StreamResponse,
        link: GuestLink,
        group: GroupKey,
        part: tuple[FileEntry, int, int],
    ) -> bool:
        """Send the bytes of a file from `start` to `end`, as fast as the upload limit of this peer allows. Return False if
        this peer lacks some. The store hashes them, which a browser cannot."""
        entry, start, end = part
        context, loop = self._context, asyncio.get_running_loop()
        swarm, block = context.swarms.get((group, link.manifest_id)), memoryview(b"")
        while start < end:
            if not block:
                read = await loop.run_in_executor(
                    context.piece_threads,
                    context.store.read_range,
                    group,
                    entry,
                    start,
                    min(end, start + BLOCK_BYTES),
                )
                if read is None or self._links.served(link) is None:
                    return False
                block = read
            count = await self._uploads.wait_for_limit(len(block))
            if not response.prepared:
                await response.prepare(request)
            async with asyncio.timeout(WRITE_SECONDS_MAX):
                await response.write(block[:count])
            start, block = start + count, block[count:]
            link.fetched_bytes += count
            if swarm is not None:
                swarm.uploaded_bytes += count
                swarm.upload_rate.add(count, loop.time())
        if not response.prepared:  # an empty file
            await response.prepare(request)
        async with asyncio.timeout(WRITE_SECONDS_MAX):
            await response.write_eof()
        return True


def _entries(manifest: Manifest, folder: list[str]) -> list[tuple[str, int, bool]]:
    """Return the name and size of everything in a folder, and whether it is a folder itself. Blocks."""
    prefix = "".join(f"{part}/" for part in folder)
    found: dict[tuple[str, bool], int] = {}
    for path, size_bytes in [
        *((entry.path, entry.size_bytes) for entry in manifest.files),
        *((f"{each}/", 0) for each in manifest.empty_folders),
    ]:
        if path.startswith(prefix) and path != prefix:
            name, slash, _ = path.removeprefix(prefix).partition("/")
            found[name, bool(slash)] = found.get((name, bool(slash)), 0) + size_bytes
    return [(name, size_bytes, is_folder) for (name, is_folder), size_bytes in sorted(found.items())]


def _tags(request: web.BaseRequest, header: str) -> set[str]:
    return {tag.strip() for line in request.headers.getall(header, ()) for tag in line.split(",")}


def _is_browser(request: web.BaseRequest) -> bool:
    """Whether a person opens the link. Programs that download do not ask for HTML."""
    return "text/html" in request.headers.get("Accept", "") and "Range" not in request.headers


def _disposition(name: str) -> str:
    """Let the browser save the file under its name (RFC 6266)."""
    plain = re.sub(r'[^ -~]|["\\%]', "_", name)
    return f"attachment; filename=\"{plain}\"; filename*=UTF-8''{quote(name, safe='')}"


def _html(page: str, status: int = 200) -> web.Response:
    return web.Response(
        text=page,
        status=status,
        content_type="text/html",
        charset="utf-8",
        headers=pages.HEADERS | {"Vary": "Accept"},
    )


def _not_found() -> web.Response:
    return _html(pages.gone_page(), 404)


def _plain(status: int, text: str, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(text=f"{text}\n", status=status, headers=pages.HEADERS | (headers or {}))


def _tls_context(address: GuestAddress) -> ssl.SSLContext:
    """Read the certificate that guests see. Blocks. Raises TrimaranError."""
    if not address.url.startswith("https://"):
        raise UsageError(
            "The setting link_cert needs an https URL with the name in the certificate.",
            code="bad-certificate",
            hint=f"Set it: {command_line('config', 'link_url', 'https://HOST:PORT')}",
        )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(address.certificate, address.key or None)
    except (OSError, ValueError) as error:
        raise UsageError(
            f"The certificate for guests {address.certificate} cannot be used: {getattr(error, 'strerror', None) or error}.",
            code="bad-certificate",
            hint="Set link_cert to a certificate with its chain, and link_key to its key, both as PEM.",
        ) from error
    return context


async def _keep_reading_certificate(tls: ssl.SSLContext, address: GuestAddress) -> None:
    """Use a renewed certificate without a restart."""
    while True:
        await asyncio.sleep(CERTIFICATE_SECONDS)
        with suppress(OSError, ValueError):  # it is being replaced at this moment
            await asyncio.to_thread(tls.load_cert_chain, address.certificate, address.key or None)
