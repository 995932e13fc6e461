"""The first run of `trimaran ui`: serves the welcome page, and sets up the home with the user's answers."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from peer.home.account import signed_in_user
from peer.rpc.host import call_daemon
from peer.web.welcome import welcome
from trimaran.client import Client
from trimaran.errors import DeniedError
from trimaran.hints import command_line
from trimaran.settings import ConfigEntry, load_home_options
from trimaran.system.autostart import enable_autostart, install_launcher
from trimaran.tasks import cancel_and_wait

log = logging.getLogger("trimaran.peer")

WELCOME_SECONDS_MAX: Final = 3600.0  # The user may have to wait for an invite.


class FirstRun:
    """Serves at most one welcome page, until it is used or replaced, or `WELCOME_SECONDS_MAX` have passed."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._task: asyncio.Task[None] | None = None

    @property
    def is_open(self) -> bool:
        return self._task is not None and not self._task.done()

    async def open(self, overrides: dict[str, ConfigEntry]) -> str:
        """Serve a new welcome page, and return its URL. Raises `OSError` if it cannot listen.

        `overrides` are the caller's settings, with which the home is then set up.
        """
        if self._task is not None:
            self._task.cancel()
        loop = asyncio.get_running_loop()
        address: asyncio.Future[str] = loop.create_future()
        task = self._task = asyncio.create_task(welcome(address.set_result, partial(self._begin, overrides)))
        loop.call_later(WELCOME_SECONDS_MAX, task.cancel)
        await asyncio.wait((address, task), return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        return address.result()

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _begin(self, overrides: dict[str, ConfigEntry], name: str, link: str, at_login: bool) -> str:
        """Create the account, start serving and install the launcher. Return the URL of the web UI."""

        def set_up(client: Client) -> str:
            if signed_in_user(self._home) is not None:
                raise DeniedError(
                    "This device is already set up. Nothing was changed.",
                    code="denied",
                    hint=f"To open the web UI: {command_line('ui')}",
                )
            if link:
                client.join(link, name=name or None)
            else:
                client.start(name=name)
            try:
                if at_login:
                    enable_autostart(self._home)
                install_launcher(self._home)
            except OSError as error:
                # The account exists, so the set-up must go on. Settings shows what is missing.
                log.warning("cannot add Trimaran to the desktop: %s", error)
            return client.ui()

        return await call_daemon(replace(load_home_options(self._home), overrides=overrides), set_up)
