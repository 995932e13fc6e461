"""Serves the frame in which pdf.js draws the preview of a PDF file.

A PDF is untrusted, and pdf.js has had bugs that let one run scripts. The frame is therefore sandboxed: it has an
opaque origin, so it can read neither the tab's token nor its page, and the API rejects its requests as cross-site. It
receives the file's bytes in a message, and may load nothing but the files below.
"""

from __future__ import annotations

import asyncio
from importlib import resources
from typing import Final

from aiohttp import web

ROUTE: Final = "/pdf/{file}"
# The directory and the media type of each file.
_FILES: Final = {
    "pdf_frame.html": ("static", "text/html"),
    "pdf_frame.css": ("static", "text/css"),
    "pdf_frame.js": ("static", "text/javascript"),
    "pdf.min.mjs": ("pdfjs", "text/javascript"),
    "pdf.worker.min.mjs": ("pdfjs", "text/javascript"),
    "jbig2.wasm": ("pdfjs", "application/wasm"),
    "openjpeg.wasm": ("pdfjs", "application/wasm"),
}


async def send_file(request: web.Request) -> web.Response:
    name = request.match_info["file"]
    if name not in _FILES:
        raise web.HTTPNotFound
    directory, media_type = _FILES[name]
    own = f"{request.url.origin()}/pdf/"
    headers = {
        "Content-Security-Policy": f"sandbox allow-scripts; default-src 'none'; script-src {own} 'wasm-unsafe-eval'; "
        f"worker-src blob:; style-src {own}; connect-src {own}; base-uri 'none'; frame-ancestors 'self'",
        # To the frame, its own files are cross-origin. They are the same for everyone.
        "Access-Control-Allow-Origin": "*",
        "Cross-Origin-Resource-Policy": "cross-origin",
    }
    body = await asyncio.to_thread((resources.files("peer.web") / directory / name).read_bytes)
    return web.Response(body=body, content_type=media_type, headers=headers)
