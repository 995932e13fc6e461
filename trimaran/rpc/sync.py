"""RPC methods for synced folders.

A share is a named, versioned file or folder in a group. `@rpc` methods have no body: a call goes to the
daemon, this device's background process, which then keeps syncing. `web_ui` lets the web UI call a method,
and `routing` applies if the device uses several tracker clusters. Docstrings appear in the API reference.
"""

from __future__ import annotations

from collections.abc import Sequence

from trimaran import reports as r
from trimaran.rpc.method import AnyPath, Routing, RpcNamespace, rpc


class Sync(RpcNamespace):
    @rpc(web_ui=True, routing=Routing.UNAMBIGUOUS_GROUP)
    def add(
        self,
        shared: str,
        path: AnyPath | None = None,
        *,
        mode: r.SyncMode = "receive-only",
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
        max_size_bytes: int = 0,
        quota_bytes: int = 0,
        from_now: bool = False,
        command: str = "",
        allow_secrets: Sequence[str] = (),
        dereference: bool | None = None,
        on_progress: r.OnProgress | None = None,
    ) -> r.SyncFolder:
        """Keep a folder in sync with a group. Patterns are as in `.gitignore`, and 0 bytes means unlimited.

        The modes "receive-only" and "mirror" take a GROUP, and download each version of its shares into `path`. That
        defaults to the previous folder, and at first to `~/Trimaran/GROUP`. A second call replaces all options.
        "receive-only" never overwrites local changes. "mirror" moves them to the trash, and needs a folder without other
        files (`target-exists`).

        The shell runs `command` at least once after each version is complete, also for shares that are already present.
        It gets `TRIMARAN_EVENT_GROUP`, `_NAME`, `_VERSION` and `_PATH`. If it fails, members can read its last line.

        The mode "send-only" takes GROUP/NAME, publishes `path` under that name, and publishes it again after each
        change. Its options are `exclude`, `allow_secrets` and `dereference`, as in `Client.share`.
        """

    @rpc(web_ui=True)
    def remove(self, shared: str) -> None:
        """Stop syncing GROUP, or the send-only share GROUP/NAME. The files stay, and are still served."""

    @rpc(routing=Routing.EACH_CLUSTER)
    def list(self) -> list[r.SyncFolder]:
        """List the synced folders, with their conflicts and skipped shares."""
