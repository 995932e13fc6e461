"""The program that runs a peer in chaos tests: the `trimaran` command, which can be made to send wrong bytes.

    python -m chaos_tests.peers.peer_entry start --foreground ...

`TRIMARAN_RIG_LIE=0.05` changes that share of the blocks that the peer sends. The receiver must notice by the hashes of
the pieces. Each wrong block is reported as a line `RIG {"lies": 1}` on standard error. SIGUSR2 prints what each task of
the peer waits for.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
from collections.abc import Iterable, Sequence

from peer.chunks import Chunk
from peer.storage.index import Place
from peer.storage.store import Store


def lie(chance: float) -> None:
    plain = Store.read

    def read(
        self: Store,
        places: Iterable[Place],
        chunks: Sequence[Chunk],
        buffer: memoryview,
        *,
        may_lack: bool = False,
    ) -> Sequence[Chunk]:
        absent = plain(self, places, chunks, buffer, may_lack=may_lack)
        if random.random() < chance:
            buffer[random.randrange(chunks[0].length)] ^= 1
            sys.stderr.write('RIG {"lies": 1}\n')
            sys.stderr.flush()
        return absent

    Store.read = read  # type: ignore[method-assign]


def tell_tasks(*_: object) -> None:
    """Print what each task waits for, to find out why a download does not go on."""
    for task in asyncio.all_tasks():
        task.print_stack(limit=12, file=sys.stderr)
    sys.stderr.flush()


def main() -> None:
    signal.signal(signal.SIGUSR2, tell_tasks)
    if chance := os.environ.pop("TRIMARAN_RIG_LIE", ""):
        lie(float(chance))
    import trimaran_cli.cli.main

    trimaran_cli.cli.main.main()


if __name__ == "__main__":
    main()
