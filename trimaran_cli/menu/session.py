"""The menu's access to the home and its daemon.

Chosen settings go into the environment, where commands read them.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress

from trimaran.errors import TrimaranError
from trimaran.formatting import format_count
from trimaran.home import expand_path, has_tracker
from trimaran.settings import HomeOptions
from trimaran_cli.client import CommandClient
from trimaran_cli.output import Output


def current_client() -> CommandClient:
    """Return a client with the current settings, which the last command may have changed."""
    return CommandClient(HomeOptions().resolved(), Output().note)


class MenuSession:
    """Keeps the daemon from exiting until `close`, so that downloaded files are seeded."""

    def __init__(self) -> None:
        self._client: CommandClient | None = None
        self._waiting: threading.Thread | None = None

    def close(self) -> None:
        if self._client is not None and self._waiting is not None:
            self._client.close()
            self._waiting.join()

    def knows_trackers(self) -> bool:
        return bool(HomeOptions().resolved().tracker_urls)

    def use_trackers(self, addresses: str, ca: str) -> None:
        os.environ["TRIMARAN_TRACKERS"] = addresses
        os.environ["TRIMARAN_CA"] = str(expand_path(ca))

    def signed_in_user(self) -> str | None:
        return current_client().account.saved().user

    def start_peer(self) -> None:
        """Keep a call open in a thread. A daemon is not idle while it has a call."""
        if self._waiting is not None and self._waiting.is_alive():
            return
        client = self._client = current_client()

        def wait() -> None:
            with suppress(TrimaranError):  # The commands that need the daemon report what is wrong.
                client._keep_serving()

        self._waiting = threading.Thread(target=wait, daemon=True)
        self._waiting.start()

    def summary(self) -> str:
        options = HomeOptions().resolved()
        # A local tracker has several URLs, so counting them would mislead.
        if has_tracker(options.home_folder):
            return "this home has a tracker"
        return f"{format_count(len(options.tracker_urls), 'tracker')} known"
