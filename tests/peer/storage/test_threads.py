"""The file threads isolate groups from each other and from the user's own work."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing

from peer.storage.threads import Author, FileThreads


async def test_a_group_with_many_authors_delays_only_itself() -> None:
    may_finish = threading.Event()
    with closing(FileThreads(4)) as threads:
        jobs = [
            asyncio.create_task(
                threads.run(lambda _: may_finish.wait(600), author=Author("crew", f"key{number}"))
            )
            for number in range(300)
        ]
        await asyncio.sleep(0)
        try:
            for author in (None, Author("other", "key0")):
                await asyncio.wait_for(threads.run(lambda _: None, author=author), 60)
            (queued := jobs.pop()).cancel()
            await asyncio.wait([queued], timeout=60)
            assert queued.cancelled()
        finally:
            may_finish.set()
            await asyncio.gather(*jobs)
