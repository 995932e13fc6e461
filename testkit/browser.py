"""Playwright helpers for web UI tests: console error capture, accessibility checks and documentation screenshots."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from testkit.network_namespaces import LOOPBACK, Host

ROOT = Path(__file__).parents[1]
PICTURES = ROOT / "docs" / "pictures"
WANTS_SCREENSHOTS = bool(os.environ.get("TRIMARAN_PICTURES"))
AXE = ROOT / ".venv/axe/node_modules/axe-core/axe.min.js"  # `make test-slow` installs it
_COLOUR_RULES = {"runOnly": ["color-contrast", "link-in-text-block"]}
_VIOLATIONS = """async (options) => (await axe.run({resultTypes: ["violations"], ...options})).violations.flatMap((rule) =>
    rule.nodes.map((node) => `${rule.id}: ${node.html.slice(0, 200)}: ${node.failureSummary}`))"""

_TIDY_FOR_SCREENSHOT = """(home) => {
  document.querySelector(".toast").togglePopover(false);
  for (const { firstChild: text } of document.querySelectorAll("code")) {
    text?.replaceData(0, text.length, text.data.replace(home, "~"));
  }
}"""


class Browser:
    """Opens pages in Chromium. `faults` collects their console errors, such as Content Security Policy violations."""

    def __init__(self, chromium: Any) -> None:
        self._chromium = chromium
        self.faults: list[str] = []

    async def open(self, address: str, **options: Any) -> Any:
        """Open a URL in a new browser context, and return the page. `options` are Playwright context options."""
        context = await self._chromium.new_context(**({"viewport": {"width": 1280, "height": 800}} | options))
        page = await context.new_page()
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("console", self._record_console_error)
        await page.goto(address)
        return page

    def _record_console_error(self, message: Any) -> None:
        # Chromium also logs every failed HTTP request. Tests cause those on purpose, so they are not errors.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.faults.append(message.text)


@asynccontextmanager
async def running_browser(folder: Path, host: Host = LOOPBACK) -> AsyncIterator[Browser]:
    """Run Chromium on a host, and assert afterwards that no page had an error. Its start script is saved in `folder`."""
    # The headless shell is Chromium without the browser's own user interface, and needs half the CPU time.
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    if chromium is None:
        pytest.skip("chromium is not installed")
    if not AXE.exists():
        pytest.skip("axe-core is not installed; `make test-slow` installs it")
    playwright = pytest.importorskip("playwright.async_api", reason="playwright is not installed")
    script = folder / f"chromium-{host.name}"
    script.write_text(f'#!/bin/sh\nexec {shlex.join([*host.prefix, chromium])} "$@"\n')
    script.chmod(0o755)
    async with playwright.async_playwright() as driver:
        running = await driver.chromium.launch(executable_path=script, args=["--no-sandbox"])
        browser = Browser(running)
        yield browser
        await running.close()
    assert browser.faults == []


async def assert_accessible(page: Any) -> None:
    """Assert that axe-core's default rules find no violation on the page, in the light and the dark colour scheme."""
    if not await page.evaluate("'axe' in window"):
        # The Content Security Policy would block a script element.
        await page.evaluate(AXE.read_text() + ";0")
    is_dark = await page.evaluate("matchMedia('(prefers-color-scheme: dark)').matches")
    other, own = ("light", "dark") if is_dark else ("dark", "light")
    # The colour rules suffice for the other scheme, because only the colours differ.
    for scheme, options in ((other, _COLOUR_RULES), (own, {})):
        await page.emulate_media(color_scheme=scheme)
        violations = await page.evaluate(_VIOLATIONS, options)
        assert not violations, f"{scheme}: " + "\n".join(violations)


async def take_screenshot(page: Any, name: str, *, once_shown: str = "") -> None:
    """Save a screenshot for the documentation if `TRIMARAN_PICTURES` is set, without toasts and temporary paths.

    Only the screenshot waits for the text `once_shown`, so the test still covers what a quicker user does.
    """
    if WANTS_SCREENSHOTS:
        if once_shown:
            await page.get_by_text(once_shown).wait_for()
        await page.evaluate(_TIDY_FOR_SCREENSHOT, str(Path.home()))
        await page.screenshot(path=PICTURES / f"{name}.png")
