"""The server of the page: HTTP on 127.0.0.1, for the browsers of this machine's user.

`LocalSession` starts it when the user opens the page, and again with each `trimaran peer run`.

    GET  /                          the page and its files
    POST /api/enter                 {"code"} → {"token"}
    GET  /api/events                server-sent events: all documents of the board, then their changes
    POST /api/do/ACTION             the arguments as JSON → {"result"}; actions.py has the actions
    PUT  /api/files/GROUP/NAME      the bytes of a file → {"result": {"path"}}, where it was saved

An error is {"error": {"code", "message", "outcome", "hint"}}, like that of a command with `--json`.
"""

from __future__ import annotations

import asyncio
import errno
import logging
from typing import Final

import orjson
from aiohttp import web

from peer.api import Exit, TrimaranError
from peer.home.state_db import StateDatabase
from peer.page.access import PageAccess
from peer.page.actions import Actions, PageSession, Perform
from peer.page.board import Board
from peer.page.dropped_files import save_copy
from peer.page.followed import FollowedDocuments
from peer.page.groups import GroupDocuments
from peer.page.site import HEADERS, json_answer, json_body, local_site, refuse, require_this_user
from peer.page.transfers import TransferDocuments

log = logging.getLogger("trimaran.peer.page")

PORT_FIRST: Final = 7080
PORTS: Final = 20  # tried before any free port is taken
HEARTBEAT_SECONDS: Final = 5.0  # the page takes a peer for ended that is silent for longer
RETRY_SECONDS: Final = 5.0  # after an unexpected error


class PageServer:
    """`perform` performs a verb of `session`."""

    def __init__(self, session: PageSession, database: StateDatabase, perform: Perform) -> None:
        self._access = PageAccess(database)
        self._board = Board()
        self._actions = Actions(self._board, session, perform)
        self._documents = (
            TransferDocuments(self._board, session),
            GroupDocuments(self._board, session.account),
            FollowedDocuments(self._board, session),
        )
        self._reading: list[asyncio.Task[None]] = []  # while a tab is open
        self._runner: web.AppRunner | None = None

    # --- start and stop -------------------------------------------------------------------------

    async def open(self) -> str:
        """Start the server if it does not run. Return the page's address, with a new code. Raises TrimaranError."""
        if self._runner is None:
            await self._start()
        return f"http://127.0.0.1:{self._access.port}/#{self._access.new_code()}"

    async def restore(self) -> None:
        """Start the server again if the page was open before, so that its tabs go on."""
        if self._access.port and self._runner is None:
            try:
                await self._start()
            except TrimaranError as error:
                log.warning("the page is not served: %s", error.message)

    async def _start(self) -> None:
        app = local_site("index.html", self._access.is_valid)
        app.router.add_post("/api/enter", self._enter)
        app.router.add_get("/api/events", self._send_events)
        app.router.add_post("/api/do/{action}", self._do)
        app.router.add_put("/api/files/{group}/{name}", self._save_copy)
        runner = web.AppRunner(app, access_log=None, auto_decompress=False, shutdown_timeout=0.1)
        await runner.setup()
        try:
            port = await _listen(runner, self._access.port)
            await self._access.save_port(port)
        except BaseException:
            await runner.cleanup()
            raise
        self._runner = runner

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
        await require_this_user(request)
        code = (await json_body(request)).get("code")
        token = await self._access.enter(code) if isinstance(code, str) else None
        if token is None:
            hint = "Open the page again, in a terminal: trimaran open"
            return refuse(403, "code-used", "This address was used already, or is too old.", hint)
        return json_answer({"token": token})

    # --- handlers -------------------------------------------------------------------------------

    async def _do(self, request: web.Request) -> web.Response:
        result = await self._actions.do(request.match_info["action"], await json_body(request))
        return json_answer({"result": result})

    async def _save_copy(self, request: web.Request) -> web.Response:
        group, name = request.match_info["group"], request.match_info["name"]
        path = await save_copy(group, name, request.content_length, request.content.iter_chunked(1 << 20))
        return json_answer({"result": {"path": str(path)}})

    async def _send_events(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers=HEADERS | {"Content-Type": "text/event-stream; charset=utf-8"})
        await response.prepare(request)
        if not self._reading:
            self._reading = [asyncio.create_task(_keep_reading(each)) for each in self._documents]
        tab = self._board.open_tab()
        try:
            while True:
                try:
                    async with asyncio.timeout(HEARTBEAT_SECONDS):
                        changes = await tab.next_changes()
                except TimeoutError:
                    await response.write(b": still there\n\n")
                else:
                    await response.write(b"data: %b\n\n" % orjson.dumps(changes))
        except ConnectionError:
            return response  # the tab was closed
        finally:
            self._board.close_tab(tab)
            if not self._board.has_tabs:
                self._stop_reading()

    def _stop_reading(self) -> None:
        for reading in self._reading:
            reading.cancel()
        self._reading.clear()


async def _keep_reading(documents: TransferDocuments | GroupDocuments | FollowedDocuments) -> None:
    while True:
        try:
            await documents.keep_reading()
        except Exception:  # the page must not stand still because of one bad answer
            log.exception("the page could not be brought up to date")
            await asyncio.sleep(RETRY_SECONDS)


async def _listen(runner: web.AppRunner, preferred: int) -> int:
    """Listen on the preferred port, on one of the usual ports, or on any. Return the port."""
    usual = range(PORT_FIRST, PORT_FIRST + PORTS)
    for port in dict.fromkeys([preferred or PORT_FIRST, *usual, 0]):
        site = web.TCPSite(runner, "127.0.0.1", port)
        try:
            await site.start()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            continue
        return int(runner.addresses[0][1])
    raise TrimaranError(
        "No port of this machine is free for the page.",
        exit_code=Exit.CONFLICT,
        code="cannot-listen",
        hint="Stop a program that listens on many ports.",
    )
