"""Web UI documents for the user's groups in other clusters.

A home that has joined several clusters has a separate home folder, daemon and web UI for each. The
document `elsewhere/HOME` lists the user's groups in one of the other clusters. The sidebar shows those
groups too, and selecting one redirects the browser to that cluster's web UI.

The homes of further clusters are nested in the primary one. `open_web_ui` receives a path from the browser and starts
a daemon there, so it must accept only the known homes.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.rpc.host import Host, call_daemon
from peer.web.documents import DocumentStore
from trimaran.daemon.lifecycle import has_daemon
from trimaran.errors import TrimaranError, usage_error
from trimaran.home import nested_homes, primary_home, routed_groups
from trimaran.settings import load_home_options

READ_SECONDS: Final = 5.0


class ClusterDocuments:
    """Polls the daemons of the other clusters for their group names."""

    def __init__(self, store: DocumentStore, host: Host) -> None:
        self._store = store
        self._home = host.options.home_folder

    def _other_homes(self) -> list[Path]:
        first = primary_home(self._home)
        return [home for home in (first, *nested_homes(first)) if home != self._home]

    async def run_updates(self) -> None:
        while True:
            await self.read()
            await asyncio.sleep(READ_SECONDS)

    async def read(self) -> None:
        await asyncio.gather(*map(self._read_groups, self._other_homes()))

    async def _read_groups(self, home: Path) -> None:
        key = f"elsewhere/{home}"
        # Show the saved names until that cluster's trackers respond.
        self._store.put(key, sorted({*routed_groups(home), *(self._store[key] or ())}))
        if not has_daemon(home):  # Polling must not start a daemon.
            return
        with suppress(TrimaranError):
            groups = await call_daemon(load_home_options(home), lambda peer: peer.groups.list(own=True))
            self._store.put(key, [group.name for group in groups])

    async def open_web_ui(self, operator_until: float, home: str) -> str:
        """Return the URL of another cluster's web UI, with a login code. Raises TrimaranError."""
        if Path(home) not in self._other_homes():
            raise usage_error("This home has no such cluster.", "Reload the page.")
        return await call_daemon(load_home_options(Path(home)), lambda client: client._ui(operator_until))
