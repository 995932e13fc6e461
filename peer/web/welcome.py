"""The first-run page, which asks for a user name and an invite, and then redirects to the web UI.

The daemon serves this page while the home knows no tracker, because the web UI needs an account.

The secret in the URL's fragment serves as the bearer token, which the middleware of `create_app` checks together with
the OS user and the origin.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable

from aiohttp import web

from peer.web.origin import new_hostname, serving
from peer.web.site import create_app, json_body, json_response


async def welcome(
    on_address: Callable[[str], None], begin: Callable[[str, str, bool], Awaitable[str]]
) -> None:
    """Serve the welcome page until `begin` has succeeded once.

    `on_address` receives the page's URL, which contains its secret. `begin(name, link, at_login)` creates the
    account and returns the web UI's URL; `link` is an invite or an empty string, and a device invite needs no name. If `begin` raises
    TrimaranError, the page displays the error and the user can try again.
    """
    code = secrets.token_urlsafe(16)
    is_done, lock = asyncio.Event(), asyncio.Lock()

    async def handle_begin(request: web.Request) -> web.Response:
        body = await json_body(request)
        name, link = body.get("name"), body.get("link")
        if not (isinstance(name, str) and isinstance(link, str) and (name or link)):
            raise web.HTTPBadRequest(reason="A name is required.")
        async with lock:
            if is_done.is_set():
                raise web.HTTPForbidden(reason="This login link was already used.")
            address = await begin(name, link, body.get("at_login") is True)
            is_done.set()
        return json_response({"address": address})

    hostname = new_hostname()
    app = create_app(
        "welcome.html", hostname, lambda token: token.isascii() and secrets.compare_digest(token, code)
    )
    app.router.add_post("/api/begin", handle_begin)
    async with serving(app, shutdown_seconds=2.0) as port:
        on_address(f"http://{hostname}:{port}/#{code}")
        await is_done.wait()
