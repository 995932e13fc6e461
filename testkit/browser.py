"""A browser that shows the pages of peers, and takes the pictures of the documentation."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

PICTURES = Path(__file__).parents[1] / "docs" / "pictures"


class Browser:
    """Opens pages in a chromium that Playwright drives. `faults` has the errors on their consoles, such as a script
    that the page's policy refuses."""

    def __init__(self, chromium: Any) -> None:
        self._chromium = chromium
        self.faults: list[str] = []

    async def open(self, address: str, **options: Any) -> Any:
        """Return the page. `options` are those of a context, such as `viewport` and `color_scheme`."""
        context = await self._chromium.new_context(**({"viewport": {"width": 1100, "height": 760}} | options))
        page = await context.new_page()
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("console", self._note)
        await page.goto(address)
        return page

    def _note(self, message: Any) -> None:
        # The browser also reports each refused request, and a peer that does not answer.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.faults.append(message.text)


async def take_picture(page: Any, name: str) -> None:
    """Take a picture for the documentation, if that is wanted: `make pictures`."""
    if os.environ.get("TRIMARAN_PICTURES"):
        await page.screenshot(path=PICTURES / f"{name}.png")
