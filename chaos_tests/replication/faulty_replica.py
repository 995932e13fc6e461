"""Runs the `trimaran` command with a bug injected into its replicas, to prove that the disaster test can fail.

python -m chaos_tests.replication.faulty_replica FAULT start --foreground ...
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from typing import Final
from unittest.mock import patch

from cluster.api import types as t
from peer.download.download import DownloadContext
from peer.home.records import Copy
from peer.replica import archive
from peer.replica.holder import Holder
from trimaran_cli.cli.main import main


def _delete_history(context: DownloadContext, copy: Copy) -> None:
    context.trash.delete(context.store.index.history_rows(copy))


async def _delete_unlisted(holder: Holder, copies: list[Copy], _: t.RemovedFilesResponse) -> None:
    for copy in copies:
        await holder.delete(copy)


FAULTS: Final[dict[str, AbstractContextManager[object]]] = {
    "deletes-history": patch.object(archive, "delete_duplicates", _delete_history),
    "deletes-what-is-forgotten": patch.object(Holder, "set_aside", _delete_unlisted),
}

if __name__ == "__main__":
    with FAULTS[sys.argv.pop(1)]:
        main()
