"""The web UI's HTTP server. It listens on loopback, and the daemon starts it on the first `trimaran ui`.

    GET  /                       The HTML document and the other static files.
    POST /api/enter              Exchanges {"code"} for {"token"}.
    GET  /api/events             Server-sent events: all documents, and then their changes.
    POST /api/do/ACTION          Executes an action with JSON arguments, and returns {"result"}.
    PUT  /api/files/GROUP/NAME   Saves an upload, and returns {"result": {"path"}}. With ?folder=SHARE/PATH,
                                 it goes into that share's synced folder.
    GET  /preview/SECRET         A shared file's content. The action `ui.preview` returns this URL.

An error response is {"error": ErrorDocument}, as the command line prints it with `--json`.

The handlers here do not authenticate: the middleware of `create_app` checks the OS user, the origin and the bearer
token. `Actions` limits what a token may do.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import orjson
from aiohttp import web

from peer.rpc.errors import user_error
from peer.rpc.folders import default_parent
from peer.rpc.host import Host
from peer.rpc.shares.folder_edits import publishing_copy, save_into
from peer.rpc.shares.spooling import group_folder, save_copy
from peer.supervision.supervisor import Supervisor
from peer.web.access import WebUiAuth
from peer.web.actions import Actions
from peer.web.clusters import ClusterDocuments
from peer.web.documents import DocumentStore
from peer.web.downloads import DownloadQueues
from peer.web.groups import GroupDocuments
from peer.web.origin import new_hostname, serving
from peer.web.previews import Previews
from peer.web.site import HEADERS, PREVIEWS, bearer_token, create_app, json_body, json_response, reject
from peer.web.transfers import (
    poll_offers,
    poll_synced_folders,
    poll_transfers,
    poll_unshared,
    rescan_downloads,
)
from peer.web.write_locations import check_directory
from trimaran.hints import command_line
from trimaran.tasks import AsyncCallback, cancel_and_wait

PORT_FIRST: Final = 7080
PORTS: Final = 20  # The number of preferred ports, starting at PORT_FIRST.
HEARTBEAT_SECONDS: Final = 5.0  # The browser reconnects if the event stream stays silent.


class WebUiServer:
    """Owns the listener, the document store and the tasks that update it. Use it only on the event loop."""

    def __init__(self, host: Host, tasks: Supervisor) -> None:
        self._host = host
        self._tasks = tasks
        self._access = WebUiAuth()
        self._streams: set[web.RequestHandler] = set()  # The connections of the event streams.
        self._origin = ""  # Empty while the server is not running.
        self._start_lock = asyncio.Lock()
        self._store = DocumentStore()
        other_clusters = ClusterDocuments(self._store, host)
        self._previews = Previews(host, self._access.is_valid)
        self._actions = Actions(
            DownloadQueues(self._store, host), host, other_clusters, self._previews, self._access
        )
        # Each reader keeps some documents current until it is cancelled.
        self._readers: dict[str, AsyncCallback] = {
            "transfers": partial(poll_transfers, self._store, host),
            **GroupDocuments(self._store, host).services(),
            "synced folders": partial(poll_synced_folders, self._store, host),
            "folders to sync": partial(poll_offers, self._store, host),
            "unshared files": partial(poll_unshared, self._store, host),
            "edited downloads": partial(rescan_downloads, host),
            "other clusters": other_clusters.run_updates,
        }
        self._reader_tasks: list[asyncio.Task[None]] = []  # Empty unless a tab is open.
        self._serving = AsyncExitStack()

    @property
    def has_tabs(self) -> bool:
        return self._store.has_tabs

    async def open(self, operator_until: float | None) -> str:
        """Start the server if necessary, and return its URL with a new login code. Raises TrimaranError."""
        async with self._start_lock:
            if not self._origin:
                await self._start()
        return f"{self._origin}/#{self._access.new_code(operator_until)}"

    async def _start(self) -> None:
        parent = await asyncio.to_thread(default_parent, self._host.options.home_folder)
        self._store.put("default_parent", parent.name)
        hostname = new_hostname()
        app = create_app("index.html", hostname, self._access.is_valid)
        app.router.add_post("/api/enter", self._log_in)
        app.router.add_get("/api/events", self._send_events)
        app.router.add_post("/api/do/{action}", self._run_action)
        # The default pattern excludes braces.
        app.router.add_put("/api/files/{group:[^/]+}/{name:[^/]+}", self._save_upload)
        app.router.add_get(PREVIEWS + "{secret}", self._previews.serve)
        ports = range(PORT_FIRST, PORT_FIRST + PORTS)
        port = await self._serving.enter_async_context(serving(app, ports, shutdown_seconds=0.1))
        self._origin = f"http://{hostname}:{port}"

    def revoke_access(self) -> None:
        """Revoke all codes and tokens, and disconnect the tabs. Call it when the user's session ends."""
        self._access.revoke_credentials()
        for stream in self._streams:
            stream.force_close()

    async def stop(self) -> None:
        await self._actions.downloads.stop()
        await cancel_and_wait(*self._reader_tasks)
        self._reader_tasks.clear()
        self._origin = ""
        await self._serving.aclose()

    async def _log_in(self, request: web.Request) -> web.Response:
        code = (await json_body(request)).get("code")
        token = self._access.exchange_code(code) if isinstance(code, str) else None
        if token is None:
            hint = f"Open the web UI again: {command_line('ui')}"
            return reject(403, "code-used", "This login link has expired or was already used.", hint)
        return json_response({"token": token})

    async def _run_action(self, request: web.Request) -> web.Response:
        result = await self._actions.execute(
            request.match_info["action"], await json_body(request), bearer_token(request)
        )
        return json_response({"result": result})

    async def _save_upload(self, request: web.Request) -> web.Response:
        group, name = request.match_info["group"], request.match_info["name"]
        size_bytes, content = request.content_length, request.content.iter_chunked(1 << 20)
        if folder := request.query.get("folder"):
            share, _, inner_path = f"{folder}/{name}".partition("/")
            live = await publishing_copy(self._host, group, share)
            await check_directory(Path(live.copy.path, inner_path).parent)
            try:
                path = await save_into(self._host, live, inner_path, size_bytes, content)
            except OSError as error:
                raise user_error(error, self._host.home.folder) from None
        else:
            home = self._host.options.home_folder
            directory = await check_directory(await asyncio.to_thread(group_folder, home, group))
            (await self._host.engine()).sync.copies.reject_checked_mirror((directory / name).as_posix())
            path = await save_copy(home, group, name, size_bytes, content)
            self._actions.copies.add(path.as_posix())
        return json_response({"result": {"path": path.as_posix()}})

    async def _send_events(self, request: web.Request) -> web.StreamResponse:
        """Stream the documents to one tab. The first tab starts the readers, and the last one stops them."""
        response = web.StreamResponse(headers=HEADERS | {"Content-Type": "text/event-stream; charset=utf-8"})
        await response.prepare(request)
        if not self._reader_tasks:
            self._reader_tasks = [
                self._tasks.supervise(f"the web UI's update of the {name}", reader)
                for name, reader in self._readers.items()
            ]
        tab = self._store.open_tab()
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
            return response  # The tab was closed.
        finally:
            self._streams.discard(request.protocol)
            self._store.close_tab(tab)
            if not self._store.has_tabs:
                for task in self._reader_tasks:
                    task.cancel()
                self._reader_tasks.clear()
