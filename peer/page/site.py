"""A web site on 127.0.0.1: its static files, its headers, and which requests it refuses. `server.py` and `welcome.py` add their routes.

Every web site that the user visits can send requests to 127.0.0.1. Therefore requests need a token (`access.py`), must
name this machine as their `Host` (else a site could point its own name to 127.0.0.1), and must not come from another
site, or from another user of this machine.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from importlib import resources
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import orjson
from aiohttp import web

from cluster.api.network.server_log import server_log
from peer.page.access import is_of_this_user
from trimaran.errors import ErrorDocument, Exit, TrimaranError
from trimaran.hints import command_line

BODY_BYTES_MAX: Final = 64 << 10
PREVIEWS: Final = "/preview/"  # the rest of such an address is its secret; see `previews.py`
_HOSTS: Final = frozenset({"127.0.0.1", "localhost", "::1"})
_TYPES: Final = {"html": "text/html", "css": "text/css", "svg": "image/svg+xml", "js": "text/javascript"}
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; media-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_STATUS: Final = {
    Exit.USAGE: 400,
    Exit.NOT_FOUND: 404,
    Exit.DENIED: 403,
    Exit.CONFLICT: 409,
    Exit.CLUSTER_UNAVAILABLE: 503,
    Exit.NO_SPACE: 507,
}
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


def local_site(first_file: str, is_valid: Callable[[str], bool]) -> web.Application:
    """Return a site that shows `first_file` at `/`. Routes below `/api/` need a token for which `is_valid` holds."""

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        refusal = await _refusal(request, is_valid)
        if refusal is None:
            try:
                response = await handler(request)
            except TrimaranError as error:
                response = json_answer({"error": ErrorDocument.of(error)}, _STATUS.get(error.exit_code, 500))
            except web.HTTPException as error:
                response = refuse(error.status, "refused", error.reason)
        else:
            response = refusal
        if not response.prepared:
            response.headers.update(HEADERS)
        return response

    async def send_file(request: web.Request) -> web.Response:
        name = request.match_info["file"] or first_file
        kind, file = _TYPES.get(name.rpartition(".")[2]), resources.files("peer.page") / "static" / name
        if kind is None or not await asyncio.to_thread(file.is_file):
            raise web.HTTPNotFound
        return web.Response(body=await asyncio.to_thread(file.read_bytes), content_type=kind, charset="utf-8")

    app = web.Application(middlewares=[guard], client_max_size=BODY_BYTES_MAX)
    app.router.add_get("/{file:[a-z._]{0,64}}", send_file)
    return app


def site_runner(app: web.Application, *, shutdown_seconds: float) -> web.AppRunner:
    """Return the runner of a site. When it stops, requests have `shutdown_seconds` to finish."""
    logger = server_log("trimaran.peer.page")
    return web.AppRunner(
        app, logger=logger, access_log=None, auto_decompress=False, shutdown_timeout=shutdown_seconds
    )


async def _refusal(request: web.Request, is_valid: Callable[[str], bool]) -> web.Response | None:
    """Return the answer to a request that is not allowed."""
    client, server = request.get_extra_info("peername"), request.get_extra_info("sockname")
    if not (client and server and await asyncio.to_thread(is_of_this_user, client, server)):
        return refuse(403, "other-user", "This page answers only programs of the user who runs this peer.")
    host = request.headers.get("Host", "")
    try:
        is_local = urlsplit(f"//{host}").hostname in _HOSTS
    except ValueError:
        is_local = False
    if not is_local:
        return refuse(421, "other-host", "This page answers only at 127.0.0.1 and localhost.")
    if not request.path.startswith(("/api/", PREVIEWS)):
        return None
    origin, site = request.headers.get("Origin"), request.headers.get("Sec-Fetch-Site", "none")
    if origin not in (None, f"http://{host}") or site not in ("same-origin", "none"):
        return refuse(403, "other-site", "Only the page itself may ask for this.")
    needs_token = request.path != "/api/enter" and not request.path.startswith(PREVIEWS)
    if needs_token and not is_valid(token_of(request)):
        return refuse(
            401, "not-entered", "This browser has not been let in.", f"In a terminal: {command_line('ui')}"
        )
    return None


def token_of(request: web.Request) -> str:
    kind, _, token = request.headers.get("Authorization", "").partition(" ")
    return token if kind == "Bearer" else ""


async def json_body(request: web.Request) -> dict[str, Any]:
    with contextlib.suppress(orjson.JSONDecodeError):
        body = orjson.loads(await request.read())
        if isinstance(body, dict):
            return body
    raise web.HTTPBadRequest(reason="The body is not a JSON object.")


def json_answer(document: object, status: int = 200) -> web.Response:
    return web.Response(
        body=orjson.dumps(document, default=msgspec.to_builtins),
        status=status,
        content_type="application/json",
    )


def refuse(status: int, code: str, message: str, hint: str = "") -> web.Response:
    return json_answer({"error": ErrorDocument(code, message, "definite", hint)}, status)
