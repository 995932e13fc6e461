"""The aiohttp application that the web UI and the welcome page build on: static files and request checks.

Any website that the user visits, and any local user, can send requests to 127.0.0.1. A middleware
therefore checks, in this order:

    1. The client's socket belongs to the same OS user.
    2. The Host header is the server's own name or a loopback address, which prevents DNS rebinding.
    3. API and preview requests are same-origin, which prevents cross-site request forgery.
    4. API requests other than the login have a valid bearer token.

The middleware also turns errors into JSON responses and adds the security headers.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from importlib import resources
from typing import Any, Final, cast
from urllib.parse import urlsplit
from weakref import WeakSet

import msgspec
import orjson
from aiohttp import web

from peer.web import pdf_frame
from trimaran.errors import ErrorDocument, Exit, TrimaranError
from trimaran.hints import command_line
from trimaran.network.http_server import HttpConnection
from trimaran.system.sockets import is_same_user

BODY_BYTES_MAX: Final = 64 << 10
PREVIEWS: Final = "/preview/"  # The rest of the path is a secret, which replaces the bearer token.
# The connections of this OS user. A socket keeps its owner, and finding that costs more than a small preview.
_OWN_CONNECTIONS: Final[WeakSet[object]] = WeakSet()
_LOOPBACK_HOSTS: Final = frozenset({"127.0.0.1", "localhost", "::1"})
_MEDIA_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "svg": "image/svg+xml",
    "js": "text/javascript",
    "mjs": "text/javascript",
}
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; media-src 'self'; frame-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_HTTP_STATUS: Final = {
    Exit.USAGE: 400,
    Exit.NOT_FOUND: 404,
    Exit.DENIED: 403,
    Exit.CONFLICT: 409,
    Exit.CLUSTER_UNAVAILABLE: 503,
    Exit.NO_SPACE: 507,
}
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


def create_app(index_file: str, hostname: str, is_valid: Callable[[str], bool]) -> web.Application:
    """Return an application that serves the static files, with `index_file` at `/`.

    `hostname` is the result of `new_hostname`. The caller adds its own routes. Routes below `/api/` require a
    bearer token that `is_valid` accepts.
    """
    user_check_lock = asyncio.Lock()

    async def check(request: web.Request) -> web.Response | None:
        # The lock keeps another user's requests from occupying all worker threads.
        async with user_check_lock:
            if not await _is_from_same_user(request):
                return reject(403, "other-user", "Only the OS user who runs Trimaran can use the web UI.")
        # With an owner of their own, the connections of a tab are not evicted by those without a token.
        connection = cast(HttpConnection, request.protocol)
        connection.server.mark_authenticated(connection, "tab" if is_valid(bearer_token(request)) else "user")
        return _check_request(request, hostname, is_valid)

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        response: web.StreamResponse | None = await check(request)
        if response is None:
            try:
                response = await handler(request)
            except TrimaranError as error:
                response = json_response(
                    {"error": ErrorDocument.from_error(error)}, _HTTP_STATUS.get(error.exit_code, 500)
                )
            except web.HTTPException as error:
                response = reject(error.status, "rejected", error.reason)
        if not response.prepared:
            for name, value in HEADERS.items():
                response.headers.setdefault(name, value)
        return response

    async def send_file(request: web.Request) -> web.Response:
        name = request.match_info["file"] or index_file
        directory = request.match_info.get("directory", "static")
        media_type = _MEDIA_TYPES.get(name.rpartition(".")[2])
        file = resources.files("peer.web") / directory / name
        if media_type is None or not await asyncio.to_thread(file.is_file):
            raise web.HTTPNotFound
        return web.Response(
            body=await asyncio.to_thread(file.read_bytes), content_type=media_type, charset="utf-8"
        )

    app = web.Application(middlewares=[guard], client_max_size=BODY_BYTES_MAX)
    app.router.add_get("/{file:[a-z._]{0,64}}", send_file)
    app.router.add_get("/{directory:preact}/{file:[a-z.]{1,64}}", send_file)
    app.router.add_get(pdf_frame.ROUTE, pdf_frame.send_file)
    return app


async def _is_from_same_user(request: web.Request) -> bool:
    """Return whether the request's connection is still open, and belongs to this process's OS user."""
    client, server = request.get_extra_info("peername"), request.get_extra_info("sockname")
    if not (client and server):
        return False
    if request.protocol not in _OWN_CONNECTIONS and await asyncio.to_thread(
        is_same_user, client[:2], server[:2]
    ):
        _OWN_CONNECTIONS.add(request.protocol)
    return request.protocol in _OWN_CONNECTIONS


def _check_request(
    request: web.Request, hostname: str, is_valid: Callable[[str], bool]
) -> web.Response | None:
    """Return an error response if the request's host, origin or token is not allowed, and otherwise None."""
    host = request.headers.get("Host", "")
    try:
        is_local = urlsplit(f"//{host}").hostname in (hostname, *_LOOPBACK_HOSTS)
    except ValueError:
        is_local = False
    hint = f"Open Trimaran from your applications menu, or run: {command_line('ui')}"
    if not is_local:
        return reject(421, "other-host", "This is not the current address of the web UI.", hint)
    if not request.path.startswith(("/api/", PREVIEWS)):
        return None
    origin, site = request.headers.get("Origin"), request.headers.get("Sec-Fetch-Site", "none")
    if origin not in (None, f"http://{host}") or site not in ("same-origin", "none"):
        return reject(403, "other-site", "Cross-site requests are not allowed.")
    needs_token = request.path != "/api/enter" and not request.path.startswith(PREVIEWS)
    if needs_token and not is_valid(bearer_token(request)):
        return reject(401, "not-entered", "This browser is not logged in.", hint)
    return None


def bearer_token(request: web.Request) -> str:
    """Return the request's bearer token, or an empty string."""
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token if scheme == "Bearer" else ""


async def json_body(request: web.Request) -> dict[str, Any]:
    """Return the request's body as a JSON object. Raises HTTPBadRequest for any other body."""
    with contextlib.suppress(orjson.JSONDecodeError):
        body = orjson.loads(await request.read())
        if isinstance(body, dict):
            return body
    raise web.HTTPBadRequest(reason="The body is not a JSON object.")


def json_response(document: object, status: int = 200) -> web.Response:
    return web.Response(
        body=orjson.dumps(document, default=msgspec.to_builtins),
        status=status,
        content_type="application/json",
    )


def reject(status: int, code: str, message: str, hint: str = "") -> web.Response:
    """Return the JSON error response for a request that had no effect."""
    return json_response({"error": ErrorDocument(code, message, "definite", hint)}, status)
