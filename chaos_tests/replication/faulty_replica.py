"""Runs the `trimaran` command with a bug injected into its replicas, to prove that the disaster test can fail.

python -m chaos_tests.replication.faulty_replica FAULT start --foreground ...
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final
from unittest.mock import patch

from cluster.api import types as t
from peer.manifest import Manifest
from peer.replica.inventory import Inventory
from peer.replica.objects import StoredShare
from trimaran_cli.cli.main import main

_complete_version = Inventory.complete_version


async def _delete_history(
    inventory: Inventory, share: StoredShare, listed: t.FileView, manifest: Manifest
) -> None:
    await _complete_version(inventory, share, listed, manifest)
    for file_hash in share.objects.keys() - {entry.file_hash for entry in manifest.files}:
        Path(share.directory.object_path(file_hash)).unlink(missing_ok=True)


async def _delete_unlisted(
    inventory: Inventory, shares: list[StoredShare], _: t.RemovedFilesResponse
) -> None:
    for share in shares:
        await inventory.delete(share)


FAULTS: Final[dict[str, AbstractContextManager[object]]] = {
    "deletes-history": patch.object(Inventory, "complete_version", _delete_history),
    "deletes-what-is-forgotten": patch.object(Inventory, "reconcile_unlisted", _delete_unlisted),
}

if __name__ == "__main__":
    with FAULTS[sys.argv.pop(1)]:
        main()
