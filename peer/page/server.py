"""The server of the page: HTTP on 127.0.0.1, for the browsers of this machine's user.

The host of the process starts it when the user opens the page.

    GET  /                          the page and its files
    POST /api/enter                 {"code"} → {"token"}
    GET  /api/events                server-sent events: all documents of the board, then their changes
    POST /api/do/ACTION             the arguments as JSON → {"result"}; actions.py has the actions
    PUT  /api/files/GROUP/NAME      the bytes of a file → {"result": {"path"}}, where it was saved
    GET  /preview/SECRET            the bytes of a group's file; the action `page.preview` gives the address

An error is {"error": an `ErrorDocument`}, like that of a command with `--json`.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
import orjson
from aiohttp import web

from peer.page.access import PageAccess
from peer.page.actions import Actions
from peer.page.board import Board
from peer.page.clusters import ClusterDocuments
from peer.page.groups import GroupDocuments
from peer.page.previews import Previews
from peer.page.site import (
    HEADERS,
    PREVIEWS,
    json_answer,
    json_body,
    local_site,
    refuse,
    site_runner,
    token_of,
)
from peer.page.transfers import keep_reading_followed, keep_reading_transfers
from peer.page.write_locations import check_directory
from peer.verbs.host import Host
from peer.verbs.saved_copies import group_folder, save_copy
from trimaran.errors import ConflictError
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.page")

PORT_FIRST: Final = 7080
PORTS: Final = 20  # tried before any free port is taken
HEARTBEAT_SECONDS: Final = 5.0  # the page takes a peer for ended that is silent for longer
RETRY_SECONDS: Final = 5.0  # after an unexpected error
Reader = Callable[[], Awaitable[None]]  # keeps documents up to date, until cancelled


class PageServer:
    def __init__(self, host: Host) -> None:
        self._access = PageAccess()
        self._streams: set[web.RequestHandler] = set()  # connections on which events are sent
        self._port = 0
        self._opening = asyncio.Lock()
        self._board = Board()
        other_clusters = ClusterDocuments(self._board, host)
        self._previews = Previews(host, self._access.is_valid)
        self._actions = Actions(self._board, host, other_clusters, self._previews)
        self._readers: tuple[Reader, ...] = (
            partial(keep_reading_transfers, self._board, host),
            GroupDocuments(self._board, host).keep_reading,
            partial(keep_reading_followed, self._board, host),
            other_clusters.keep_reading,
        )
        self._reading: list[asyncio.Task[None]] = []  # while a tab is open
        self._runner: web.AppRunner | None = None

    @property
    def has_tabs(self) -> bool:
        return self._board.has_tabs

    # --- start and stop -------------------------------------------------------------------------

    async def open(self) -> str:
        """Start the server if it does not run. Return the page's address, with a new code. Raises TrimaranError."""
        async with self._opening:
            if self._runner is None:
                await self._start()
        return f"http://127.0.0.1:{self._port}/#{self._access.new_code()}"

    async def _start(self) -> None:
        app = local_site("index.html", self._access.is_valid)
        app.router.add_post("/api/enter", self._enter)
        app.router.add_get("/api/events", self._send_events)
        app.router.add_post("/api/do/{action}", self._do)
        app.router.add_put("/api/files/{group:[^/]+}/{name:[^/]+}", self._save_copy)  # names may have braces
        app.router.add_get(PREVIEWS + "{secret}", self._previews.answer)
        runner = site_runner(app, shutdown_seconds=0.1)
        await runner.setup()
        try:
            self._port = await _listen(runner)
        except BaseException:
            await runner.cleanup()
            raise
        self._runner = runner

    def end_access(self) -> None:
        """End all codes and tokens, because the sign-in for which they were made has ended."""
        self._access.end_all()
        for stream in self._streams:
            stream.force_close()

    async def stop(self) -> None:
        await self._actions.stop()
        reading = list(self._reading)
        self._stop_reading()
        await asyncio.gather(*reading, return_exceptions=True)
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    # --- who may ask ----------------------------------------------------------------------------

    async def _enter(self, request: web.Request) -> web.Response:
        code = (await json_body(request)).get("code")
        token = self._access.enter(code) if isinstance(code, str) else None
        if token is None:
            hint = f"Open the page again, in a terminal: {command_line('ui')}"
            return refuse(403, "code-used", "This address was used already, or is too old.", hint)
        return json_answer({"token": token})

    # --- handlers -------------------------------------------------------------------------------

    async def _do(self, request: web.Request) -> web.Response:
        result = await self._actions.do(
            request.match_info["action"], await json_body(request), token_of(request)
        )
        return json_answer({"result": result})

    async def _save_copy(self, request: web.Request) -> web.Response:
        group, name = request.match_info["group"], request.match_info["name"]
        await check_directory(await asyncio.to_thread(group_folder, group))
        path = await save_copy(group, name, request.content_length, request.content.iter_chunked(1 << 20))
        self._actions.copies.add(str(path))
        return json_answer({"result": {"path": str(path)}})

    async def _send_events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers=HEADERS | {"Content-Type": "text/event-stream; charset=utf-8"})
        await response.prepare(request)
        if not self._reading:
            self._reading = [asyncio.create_task(_keep_reading(each)) for each in self._readers]
        tab = self._board.open_tab()
        self._streams.add(request.protocol)
        try:
            while True:
                try:
                    async with asyncio.timeout(HEARTBEAT_SECONDS):
                        changes = await tab.next_changes()
                except TimeoutError:
                    await response.write(b": still there\n\n")
                else:
                    await response.write(b"data: %b\n\n" % orjson.dumps(changes, default=msgspec.to_builtins))
        except ConnectionError:
            return response  # the tab was closed
        finally:
            self._streams.discard(request.protocol)
            self._board.close_tab(tab)
            if not self._board.has_tabs:
                self._stop_reading()

    def _stop_reading(self) -> None:
        for reading in self._reading:
            reading.cancel()
        self._reading.clear()


async def _keep_reading(reader: Reader) -> None:
    while True:
        try:
            await reader()
        except Exception:  # the page must not stand still because of one bad answer
            log.exception("the page could not be brought up to date")
            await asyncio.sleep(RETRY_SECONDS)


async def _listen(runner: web.AppRunner) -> int:
    """Listen on one of the usual ports, or on any. Return the port."""
    usual = range(PORT_FIRST, PORT_FIRST + PORTS)
    for port in (*usual, 0):
        site = web.TCPSite(runner, "127.0.0.1", port)
        try:
            await site.start()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            continue
        return int(runner.addresses[0][1])
    raise ConflictError(
        "No port of this computer is free for the page.",
        code="cannot-listen",
        hint="Stop a program that listens on many ports.",
    )
