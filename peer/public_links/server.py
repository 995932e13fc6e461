"""The HTTP server for public links. Its clients are browsers, download tools and BitTorrent clients.

    /s/SECRET/NAME          The file. A browser first gets a page with a download button.
    /s/SECRET/FOLDER/       The index of a folder.
    /s/SECRET/FOLDER/PATH   A file in a folder.

The file URLs follow the web seed layout (BEP 19), and support range and conditional requests (RFC 9110).
The server has its own port, separate from the peer protocol. It starts when the first link is created, or
with the daemon if there are saved links. `PublicLinks` authorizes every request, and a running transfer is
aborted as soon as its link may no longer be served.

`PublicLinks.find` returns None for a link that is permanently invalid (404), and `group_if_servable` returns
None for a link that may only be suspended (503). The user's files can change at any time, so their data must
be read through `PublicLinks.read_range`, which verifies it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from aiohttp import web
from msgspec.structs import replace

from cluster.api.certificates import CertificateError, load_chain
from peer.errors import cannot_listen_error
from peer.home.records import GroupKey
from peer.manifest import Entry, FileEntry, Manifest
from peer.manifest_pages import Column
from peer.paths import base_name
from peer.public_links import pages
from peer.public_links.links import PublicLinks
from peer.public_links.ranges import content_range, requested_range
from peer.public_links.records import PublicLink
from peer.router.port_mapping import PortMapping
from peer.settings import PublicLinkAddress
from peer.sharing.listener import CLOSE_SECONDS, PeerListener, connection_of, connections_max
from peer.sharing.uploads import Uploads, reset
from peer.supervision.supervisor import Supervisor
from peer.swarm.swarm import Swarms
from peer.tracker.local_addresses import LocalAddresses
from trimaran.errors import TrimaranError, UsageError
from trimaran.hints import command_line
from trimaran.network.abort import buffered_bytes
from trimaran.network.addresses import is_loopback, join_host_port
from trimaran.network.http_server import SERVER_NAME, Slots
from trimaran.tasks import KeyedLocks, cancel_and_wait, finish_even_if_cancelled

log = logging.getLogger("trimaran.peer.public_links")


DOWNLOADS_MAX: Final = 128
BLOCK_BYTES: Final = 1 << 20  # The size of one disk read.
WRITE_SECONDS_MAX: Final = 60.0  # A client that stops reading for this long is disconnected.
FLUSH_POLL_SECONDS: Final = 0.01
IDLE_SECONDS_MAX: Final = 30.0
RETRY_SECONDS: Final = 5.0  # The delay after a failed attempt to listen.
CERTIFICATE_SECONDS: Final = 3600.0  # How often the TLS certificate is reloaded.
# An address from the documentation range (RFC 5737). The route to it selects the interface that faces the
# internet, because the clients of a link need not be on the trackers' network.
_INTERNET_URL: Final = "https://192.0.2.1"
# Loads manifests and lists their folders. Unauthenticated clients cause this work, so it stays out of the pools that groups need.
_THREADS: Final = ThreadPoolExecutor(2, "public-links")


@dataclass(eq=False)
class PublicLinkServer:
    """Serves the public links within the peer's upload limit. Use it only on the event loop."""

    _links: PublicLinks
    _swarms: Swarms
    _uploads: Uploads
    _piece_threads: Executor
    _tasks: Supervisor
    _advertise: Sequence[str]  # The peer's configured public addresses.

    def __post_init__(self) -> None:
        self._lock = KeyedLocks()
        self._had_links = len(self._links) > 0
        self._transfers: dict[asyncio.Transport, PublicLink] = {}  # The connections that are sending a file.
        self._http: PeerListener | None = None
        self._start_lock = asyncio.Lock()
        self._port = 0
        self._mapping: PortMapping | None = None
        self._renewal: asyncio.Task[None] | None = None
        self._links.on_change = self._abort_invalid_transfers

    # --- start and stop -------------------------------------------------------------------------

    async def open(self) -> None:
        """Start listening if necessary, and update the links' base URL. Raises TrimaranError."""
        async with self._start_lock:
            if self._http is None:
                await self._listen()
            await self._update_mapping()
            await self._save_address()

    async def run(self) -> None:
        """Start the server if there were links at startup. Retry after a failure while any link remains."""
        should_open = self._had_links  # Even if the links have expired since, their clients get a 404 page.
        while should_open:
            try:
                await self.open()
            except TrimaranError as error:
                log.warning("public links are unavailable: %s", error.message)
                await asyncio.sleep(RETRY_SECONDS)
                should_open = len(self._links) > 0
            else:
                return

    async def _listen(self) -> None:
        address = self._links.address
        host, _, port = address.listen.rpartition(":")
        tls = await asyncio.to_thread(_tls_context, address) if address.certificate or address.key else None
        count = min(DOWNLOADS_MAX, connections_max() // 4)
        http = PeerListener(
            self._handle,
            Slots(count, count, count),  # All downloads may begin at the same moment.
            allows_pipelining=True,  # BitTorrent clients pipeline their requests to web seeds.
            idle_seconds=IDLE_SECONDS_MAX,
        )
        http.tls = tls
        try:
            _, self._port = await http.listen(host.strip("[]"), int(port or 0))
        except OSError as error:
            raise cannot_listen_error(
                f"Public links cannot be served at {address.listen}",
                error,
                hint="Set link_listen to another address. Links that you have already sent will stop working.",
            ) from error
        self._http = http
        if tls is not None:
            self._tasks.supervise(
                "the reloading of the links' certificate", partial(_reload_certificate, http, address)
            )

    async def _update_mapping(self) -> None:
        """Ask the router to forward the port while a link needs that."""
        host = self._links.address.listen.rpartition(":")[0].strip("[]")
        is_needed = self._links.needs_port_mapping and not is_loopback(host)
        if is_needed and self._mapping is None:
            self._mapping = PortMapping(self._port, self._follow_router, "the public links")
            self._renewal = self._tasks.supervise("the port mapping of the public links", self._mapping.run)
            await self._mapping.renew()
        elif not is_needed and self._mapping is not None:
            await cancel_and_wait(self._renewal)
            await self._mapping.close()
            self._mapping = None

    def _follow_router(self, _address: str) -> None:
        """Run `open` after each renewal, because the router's address may have changed, or the last link ended."""
        self._tasks.start(self.open())

    async def _save_address(self) -> None:
        """Save the port, which must stay stable, and the base URL, which depends on the current network."""
        address = self._links.address
        host = address.listen.rpartition(":")[0]
        url = address.url  # Set by the user, or else derived from the router's or the first local address.
        name = urlsplit(self._advertise[0]).hostname if self._advertise else None
        if not url and self._mapping is not None and self._mapping.address:
            external_host, external_port = self._mapping.address.split(":")
            url = f"http://{join_host_port(name or external_host, int(external_port))}"
        if not url:
            local = LocalAddresses("http", name or host.strip("[]"), self._port, lambda: [_INTERNET_URL])
            url = next(iter(await asyncio.to_thread(local.urls)), f"http://127.0.0.1:{self._port}")
        await self._links.save_address(replace(address, listen=f"{host}:{self._port}"), url)

    async def stop(self) -> None:
        """Stop listening, abort all transfers, and save the links."""
        if self._http is not None:
            await self._http.stop_listening()
        self._links.on_change = lambda: None
        for transport in list(self._transfers):
            reset(transport)
        if self._http is not None:
            await self._http.close_connections(CLOSE_SECONDS)
        if self._mapping is not None:
            await self._mapping.close()
        await self._links.stop()

    def _abort_invalid_transfers(self) -> None:
        """Reset the connections whose link may no longer be served."""
        for transport, link in list(self._transfers.items()):
            if self._links.group_if_servable(link) is None:
                reset(transport)

    # --- requests -------------------------------------------------------------------------------

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method not in ("GET", "HEAD"):
            return _plain(405, "Only GET and HEAD are allowed.")
        path, _, query = request.raw_path.partition("?")
        try:
            _, kind, secret, name, *parts = [unquote(part, errors="strict") for part in path.split("/")]
        except ValueError:  # The path has too few segments, or is not UTF-8.
            return _not_found()
        link = self._links.find(secret) if kind == "s" else None
        if link is None or link.public_name != name:
            return _not_found()
        # Only a running request with a valid secret has an authenticated slot, so none is ever evicted.
        connection = connection_of(request)
        if connection.server.is_full:
            busy = _plain(503, "Too many downloads are running. Try again later.", {"Retry-After": "30"})
            busy.force_close()
            return busy
        connection.server.mark_authenticated(connection, connection.network)
        try:
            return await self._serve_link(request, link, parts, query)
        finally:
            connection.server.mark_unauthenticated(connection)

    async def _serve_link(
        self, request: web.BaseRequest, link: PublicLink, parts: list[str], query: str
    ) -> web.StreamResponse:
        """Send the file or the folder index at the path `parts` within a link."""
        manifest = await self._run_for(link, self._links.manifest_loader(link))
        group = self._links.group_if_servable(link)  # The link's group, or None while the link is suspended.
        if group is None:
            return _unavailable()
        if manifest is None:
            return _not_found()
        # In the manifest of a single file, that file has the empty path.
        if (entry := manifest.find("/".join(parts))) is not None:
            # The page's download button adds a query, and so gets the file itself.
            if manifest.kind == "file" and not query and _is_browser(request):
                return _html(pages.file_page(link))
            return await self._send_file(request, link, group, entry)
        folder = parts[:-1] if parts and not parts[-1] else parts  # Ignore a trailing slash.
        page = await self._run_for(link, lambda: _folder_page(link, manifest, folder))
        if self._links.group_if_servable(link) is None:  # The link may have been revoked meanwhile.
            return _unavailable()
        if page is None:
            return _not_found()
        response = _html(page)
        await _finish(request, response)
        return response

    async def _run_for[T](self, link: PublicLink, work: Callable[[], T]) -> T:
        """Run blocking work on a link's manifest, one request of the link at a time.

        Loading or listing a large manifest takes seconds. A thread cannot be cancelled, so the next request
        waits until it has finished, even if the client disconnects.
        """
        async with self._lock(link.link_id):
            return await finish_even_if_cancelled(asyncio.get_running_loop().run_in_executor(_THREADS, work))

    async def _send_file(
        self, request: web.BaseRequest, link: PublicLink, group: GroupKey, entry: FileEntry
    ) -> web.StreamResponse:
        """Send a file or the requested range of it, after evaluating the conditional headers."""
        size_bytes = entry.size_bytes
        etag = f'"{hashlib.sha256(link.secret.encode() + entry.file_hash).hexdigest()[:32]}"'
        headers = {
            "Accept-Ranges": "bytes",
            "Cache-Control": "private, no-transform",
            "Content-Disposition": _disposition(base_name(entry.path) or link.public_name),
            "Content-Security-Policy": "default-src 'none'; sandbox",
            "Content-Type": "application/octet-stream",
            "ETag": etag,
            "Server": SERVER_NAME,
            "Vary": "Accept",
            "X-Content-Type-Options": "nosniff",
        }
        # RFC 9110, 13.2.2. Only If-None-Match accepts a weak ETag.
        if "If-Match" in request.headers and not _etags(request, "If-Match") & {"*", etag}:
            return _plain(412, "The file does not match If-Match.")
        if _etags(request, "If-None-Match") & {"*", etag, f"W/{etag}"}:
            return web.Response(
                status=304, headers={name: headers[name] for name in ("Cache-Control", "ETag", "Vary")}
            )
        if (part := requested_range(request, size_bytes, etag)) is None:
            status, part = 200, range(size_bytes)
        elif part:
            status = 206
            headers |= content_range(part, size_bytes)
        else:
            return _plain(416, "The requested range is not satisfiable.", content_range(part, size_bytes))
        response = web.StreamResponse(status=status, headers=headers)
        response.content_length = len(part)
        if request.method == "HEAD":
            await response.prepare(request)
            return response
        transport = request.transport
        if transport is None or transport.is_closing():
            return response
        self._transfers[transport] = link
        try:
            if not await self._send_bytes(request, response, link, group, entry, part):
                if response.prepared:
                    raise ConnectionResetError
                return _plain(503, "This file has changed on the sender's device and is unavailable.")
        except OSError:  # This includes timeouts.
            reset(transport)  # After the headers, only a reset can signal an error.
            raise
        finally:
            del self._transfers[transport]
        return response

    async def _send_bytes(
        self,
        request: web.BaseRequest,
        response: web.StreamResponse,
        link: PublicLink,
        group: GroupKey,
        entry: FileEntry,
        part: range,
    ) -> bool:
        """Stream a byte range of a file, within the upload limit.

        Return False if some data is unavailable or the link may no longer be served. The hashes of
        all data are verified, because an HTTP client cannot.
        """
        start, end = part.start, part.stop
        loop = asyncio.get_running_loop()
        swarm = self._swarms.get((group, link.manifest_id))  # Only for upload statistics.
        block = memoryview(b"")  # The bytes from `start` onwards that were read but not yet sent.
        while start < end:
            if not block:
                read = await loop.run_in_executor(
                    self._piece_threads,
                    self._links.read_range,
                    link,
                    group,
                    entry,
                    start,
                    min(end, start + BLOCK_BYTES),
                )
                await self._uploads.before_upload()
                if read is None or self._links.group_if_servable(link) is None:
                    return False
                block = read
            count = await self._uploads.wait_for_limit(len(block))  # The bytes that may be sent now.
            # The headers are sent only after the first read, so that its failure can still be a 503.
            await response.prepare(request)
            async with asyncio.timeout(WRITE_SECONDS_MAX):
                await response.write(block[:count])
            start, block = start + count, block[count:]
            link.fetched_bytes += count
            if swarm is not None:
                swarm.uploaded_bytes += count
                swarm.upload_rate.add(count, loop.time())
        await _finish(request, response)
        return True


async def _finish(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Wait until the kernel has the whole response, because a connection without a slot may be evicted."""
    async with asyncio.timeout(WRITE_SECONDS_MAX):
        await response.prepare(request)
        await response.write_eof()
        while request.transport is not None and buffered_bytes(request.transport):  # noqa: ASYNC110 - no event
            await asyncio.sleep(FLUSH_POLL_SECONDS)


def _folder_page(link: PublicLink, manifest: Manifest, folder: list[str]) -> str | None:
    """Return the index of a folder, or None if the manifest has no such folder. Blocks."""
    entries = _list_folder(manifest, folder) if manifest.kind == "folder" else []
    return None if folder and not entries else pages.folder_page(link, folder, entries)


def _list_folder(manifest: Manifest, folder: list[str]) -> list[tuple[str, int, bool]]:
    """Return (name, total size in bytes, whether it is a folder) for each child of a folder. Blocks."""
    prefix = "".join(f"{part}/" for part in folder)
    found: dict[tuple[str, bool], int] = {}
    for name, is_folder, numbers in _children(manifest, manifest.files, prefix):
        found[name, is_folder] = manifest.start_of(numbers.stop) - manifest.start_of(numbers.start)
    for name, _, _ in _children(manifest, manifest.empty_folders, prefix):
        found.setdefault((name, True), 0)
    return [(name, size_bytes, is_folder) for (name, is_folder), size_bytes in sorted(found.items())]


def _children[T: Entry](
    manifest: Manifest, column: Column[T], prefix: str
) -> Iterator[tuple[str, bool, range]]:
    """Yield each name that follows `prefix` in a column, whether more follows it, and the numbers of its entries.

    The entries of a subfolder are skipped, so their pages are not decoded.
    """
    number = manifest.count_before(column, prefix)
    while number < len(column) and (path := column[number].path).startswith(prefix):
        name, slash, _ = path.removeprefix(prefix).partition("/")
        # "0" is the character after "/".
        after = manifest.count_before(column, f"{prefix}{name}0") if slash else number + 1
        yield name, bool(slash), range(number, after)
        number = after


def _etags(request: web.BaseRequest, header: str) -> set[str]:
    return {etag.strip() for line in request.headers.getall(header, ()) for etag in line.split(",")}


def _is_browser(request: web.BaseRequest) -> bool:
    """Guess whether a person opened the link in a browser. Download tools do not ask for HTML."""
    return "text/html" in request.headers.get("Accept", "") and "Range" not in request.headers


def _disposition(name: str) -> str:
    """Return a Content-Disposition value that saves the file under `name`, with an ASCII fallback (RFC 6266)."""
    fallback = re.sub(r'[^ -~]|["\\%]', "_", name)
    return f"attachment; filename=\"{fallback}\"; filename*=UTF-8''{quote(name, safe='')}"


def _html(page: str, status: int = 200) -> web.Response:
    return web.Response(
        text=page,
        status=status,
        content_type="text/html",
        charset="utf-8",
        headers=pages.HEADERS | {"Vary": "Accept"},
    )


def _not_found() -> web.Response:
    return _html(pages.not_found_page(), 404)


def _unavailable() -> web.Response:
    return _plain(503, "This file is temporarily unavailable. Try again later.", {"Retry-After": "30"})


def _plain(status: int, text: str, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(text=f"{text}\n", status=status, headers=pages.HEADERS | (headers or {}))


def _tls_context(address: PublicLinkAddress) -> ssl.SSLContext:
    """Load the TLS certificate for public links. Blocks. Raises UsageError."""
    if not address.url.startswith("https://"):
        raise UsageError(
            "The setting link_cert needs an https URL with the name in the certificate.",
            code="bad-certificate",
            hint=f"Set it: {command_line('config', 'link_url', 'https://HOST:PORT')}",
        )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        load_chain(context, Path(address.certificate), Path(address.key or address.certificate))
    except (CertificateError, ValueError) as error:
        raise UsageError(
            f"The certificate for public links is not usable: {error}.",
            code="bad-certificate",
            hint="Set link_cert to a certificate with its chain, and link_key to its key, both as PEM.",
        ) from error
    return context


async def _reload_certificate(http: PeerListener, address: PublicLinkAddress) -> None:
    """Reload the certificate periodically, so that a renewal needs no restart."""
    while True:
        await asyncio.sleep(CERTIFICATE_SECONDS)
        try:
            # A failed load leaves a context unusable, so the one in use is replaced and never changed.
            http.tls = await asyncio.to_thread(_tls_context, address)
        except UsageError as error:  # A renewal may be replacing the files right now.
            log.warning("keeping the previous certificate: %s", error.message)
