"""A browser that shows the pages of peers, and takes the pictures of the documentation."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
PICTURES = ROOT / "docs" / "pictures"
WANTS_PICTURES = bool(os.environ.get("TRIMARAN_PICTURES"))
AXE = ROOT / ".venv/axe/node_modules/axe-core/axe.min.js"  # `make test-slow` installs it
_COLOUR_RULES = {"runOnly": ["color-contrast", "link-in-text-block"]}
_VIOLATIONS = """async (options) => (await axe.run({resultTypes: ["violations"], ...options})).violations.flatMap((rule) =>
    rule.nodes.map((node) => `${rule.id}: ${node.html.slice(0, 200)}: ${node.failureSummary}`))"""


class Browser:
    """Opens pages in a chromium that Playwright drives. `faults` has the errors on their consoles, such as a script
    that the page's policy refuses."""

    def __init__(self, chromium: Any) -> None:
        self._chromium = chromium
        self.faults: list[str] = []

    async def open(self, address: str, **options: Any) -> Any:
        """Return the page. `options` are those of a context, such as `viewport` and `color_scheme`."""
        context = await self._chromium.new_context(**({"viewport": {"width": 1280, "height": 800}} | options))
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


async def assert_accessible(page: Any) -> None:
    """Assert that axe-core, with all its default rules, finds nothing in what the page shows now, light and dark."""
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(AXE.read_text() + ";0")  # the page's policy would refuse a script element
    is_dark = await page.evaluate("matchMedia('(prefers-color-scheme: dark)').matches")
    other, own = ("light", "dark") if is_dark else ("dark", "light")
    for scheme, options in ((other, _COLOUR_RULES), (own, {})):  # only the colours differ
        await page.emulate_media(color_scheme=scheme)
        violations = await page.evaluate(_VIOLATIONS, options)
        assert not violations, f"{scheme}: " + "\n".join(violations)


async def take_picture(page: Any, name: str) -> None:
    """Take a picture for the documentation, if `TRIMARAN_PICTURES` is set."""
    if WANTS_PICTURES:
        await page.screenshot(path=PICTURES / f"{name}.png")
