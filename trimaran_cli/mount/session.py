"""Mounts a tree, serves it, and unmounts it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import pyfuse3
import trio

from trimaran.client import Client
from trimaran.errors import TrimaranError
from trimaran.system.mounts import OWN_SOURCE
from trimaran_cli.mount.operations import Operations
from trimaran_cli.mount.tree import MountedTree

# Without `allow_other`, the kernel admits only this user. `auto_unmount` cleans up if this process is killed.
OPTIONS: Final = {
    "ro",
    "nosuid",
    "nodev",
    "default_permissions",
    "auto_unmount",
    f"fsname={OWN_SOURCE}",
    f"subtype={OWN_SOURCE}",
}
CALLS_MAX: Final = 100  # The daemon serves a few more reads at once.
DROP_SECONDS_MAX: Final = 2.0


def serve(
    client: Client,
    tree: MountedTree,
    directory: Path,
    on_mounted: Callable[[], None],
    on_error: Callable[[str, TrimaranError], None],
) -> None:
    """Serve until Ctrl-C or `umount`. Raises `TrimaranError` if the mount fails, or `MountedTree.follow` ends."""
    operations = Operations(client, tree, directory.stat(), on_error)
    try:
        trio.run(_serve, tree, operations, directory, on_mounted)
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    except BaseExceptionGroup:  # Ctrl-C.
        return


async def _serve(
    tree: MountedTree, operations: Operations, directory: Path, on_mounted: Callable[[], None]
) -> None:
    trio.to_thread.current_default_thread_limiter().total_tokens = CALLS_MAX
    is_listed = trio.Event()

    async def follow() -> None:
        token = trio.lowlevel.current_trio_token()
        try:
            await trio.to_thread.run_sync(
                tree.follow, lambda: token.run_sync_soon(is_listed.set), abandon_on_cancel=True
            )
        except TrimaranError:
            # A program that has a file open must not go on reading it from the kernel's cache.
            with trio.move_on_after(DROP_SECONDS_MAX):
                await trio.to_thread.run_sync(
                    _drop_pages, list(operations.read_inodes), abandon_on_cancel=True
                )
            raise

    async with trio.open_nursery() as tasks:
        tasks.start_soon(follow)
        await is_listed.wait()
        try:
            pyfuse3.init(operations, str(directory), OPTIONS)
        except RuntimeError:
            raise TrimaranError(
                f"FUSE could not mount {directory}.",
                code="no-fuse",
                hint="You must own the directory. A container needs: --device /dev/fuse --cap-add SYS_ADMIN",
            ) from None
        try:
            on_mounted()
            await pyfuse3.main(max_tasks=CALLS_MAX - 1)
        finally:
            pyfuse3.close()
        tasks.cancel_scope.cancel()


def _drop_pages(inodes: list[int]) -> None:
    for inode in inodes:
        with suppress(OSError):
            pyfuse3.invalidate_inode(inode)
