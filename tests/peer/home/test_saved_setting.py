"""`SavedSetting` writes the latest value at shutdown, whatever the background task was doing."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase
from testkit.waiting import until
from trimaran.tasks import cancel_and_wait


async def test_a_value_is_saved_although_its_autosave_was_cancelled(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    database, encoded, release = StateDatabase(tmp_path / "state.db"), threading.Event(), threading.Event()

    def encode() -> bytes:
        encoded.set()
        return b"latest"

    setting = SavedSetting(database, "example", encode)
    # The only thread is busy, so the write is still queued when the autosave is cancelled.
    busy = loop.run_in_executor(None, release.wait)
    autosave = asyncio.create_task(setting.run_autosave())
    setting.mark_changed()
    await until(encoded.is_set)
    autosave.cancel()
    loop.call_soon(loop.call_soon, release.set)
    await cancel_and_wait(autosave)
    await busy
    await setting.save()
    assert database.setting("example") == b"latest"
    database.close()
