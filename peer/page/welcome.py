"""The welcome page of a home without an account. It asks for a name and a link, and then leads to the peer's page.

`trimaran ui` serves it, because no peer can run before there is an account.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable

from aiohttp import web

from peer.page.site import json_answer, json_body, local_site, site_runner


async def welcome(on_address: Callable[[str], None], begin: Callable[[str, str], Awaitable[str]]) -> None:
    """Serve the page until `begin` has succeeded. It gets the name and the link, which may be empty, and returns the
    address of the peer's page. The page shows the `TrimaranError`s that it raises."""
    code = secrets.token_urlsafe(16)
    has_begun, one_at_a_time = asyncio.Event(), asyncio.Lock()

    async def answer(request: web.Request) -> web.Response:
        body = await json_body(request)
        name, link = body.get("name"), body.get("link")
        if not (isinstance(name, str) and name and isinstance(link, str)):
            raise web.HTTPBadRequest(reason="A name is needed.")
        async with one_at_a_time:
            if has_begun.is_set():
                raise web.HTTPForbidden(reason="This address was used already.")
            address = await begin(name, link)
            has_begun.set()
        return json_answer({"address": address})

    app = local_site("welcome.html", lambda token: token.isascii() and secrets.compare_digest(token, code))
    app.router.add_post("/api/begin", answer)
    runner = site_runner(app, shutdown_seconds=2.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        on_address(f"http://127.0.0.1:{runner.addresses[0][1]}/#{code}")
        await has_begun.wait()
    finally:
        await runner.cleanup()
