"""A sender that needs longer to read a piece than the receiver waits for it still delivers it, in parts."""

from __future__ import annotations

import os
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from peer.storage import store
from peer.strategy import peer_stats
from testkit.files import read, write
from testkit.peers.devices import Devices, fast


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Make each file take 20 ms to open for an upload, and count how often that happens."""
    counts: Counter[str] = Counter()
    open_in_copy = store.open_in_copy

    def open_slowly(copy: Any, path: str, **options: Any) -> Any:
        counts[path] += 1
        time.sleep(0.02)
        return open_in_copy(copy, path, **options)

    monkeypatch.setattr(store, "open_in_copy", open_slowly)
    monkeypatch.setattr(peer_stats, "QUEUED_SECONDS_MIN", 4.0)  # 300 files take six seconds.
    return counts


@pytest.mark.ci_cases("get")
@pytest.mark.parametrize("reader", ["get", "cached_path", "scattered get"])
async def test_tiny_files_arrive_and_are_read_once(
    devices: Devices,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    reader: str,
) -> None:
    ana, ben = await devices.add("ana", timings=fast(piece_read_seconds=0.2)), await devices.add("ben")
    files = {f"{number:03}": os.urandom(20) for number in range(300)}
    await ana.share(write(tmp_path / "labels", files))
    opened = request.getfixturevalue("opened")  # `share` has read the files too.
    target = tmp_path / "out/labels"
    if reader == "cached_path":
        target = await ben.call(lambda client: client.cached_path("boats/labels"))
    elif reader == "get":
        await ben.get("boats/labels", target.parent)
    else:  # The missing files make more ranges than a request may have.
        monkeypatch.setattr("peer.download.driver.RANGES_MAX", 30)
        await ben.get("boats/labels", target.parent, include=["*", "!*5"])
        files = {name: content for name, content in files.items() if not name.endswith("5")}
    assert read(target) == files
    assert max(opened.values()) == 1


async def test_even_the_slowest_sender_delivers_something_in_each_response(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana", timings=fast(piece_read_seconds=0)), await devices.add("ben")
    files = {f"{number}": os.urandom(100_000) for number in range(8)}
    await ana.share(write(tmp_path / "data", files))
    result = await ben.get("boats/data", tmp_path / "out")
    assert read(tmp_path / "out/data") == files
    assert result.received_bytes == 800_000 and result.sources[0].pieces >= 8


async def test_the_status_counts_all_missing_files(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    files = {f"{number:03}": os.urandom(20_000) for number in range(250)}
    await ana.share(write(tmp_path / "labels", files | {"twin": files["249"]}))
    await ana.limit(upload=1024)
    await ben.sync.add("boats/labels", tmp_path / "bens")
    # The first files pass the limit at once, and may be in place before the first report.
    report = await ben.until_sync(
        lambda folder: folder.missing_count == 251 - len(list((tmp_path / "bens").glob("[0-9t]*")))
    )
    assert 0 < len(report.missing) <= 100 and report.missing_count > 200


async def test_slow_lookups_do_not_leave_one_file_for_each_response(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana", timings=fast(piece_read_seconds=1)), await devices.add("ben")
    files = {f"{number:04}": b"%d" % number for number in range(1500)}
    await ana.share(write(tmp_path / "labels", files))
    source = ana.internals.engine.store
    locations = source.locations

    def look_up_slowly(group: Any, wanted: Any) -> Any:
        entries = list(wanted)
        time.sleep(len(entries) / 1400)
        return locations(group, entries)

    monkeypatch.setattr(source, "locations", look_up_slowly)
    result = await ben.get("boats/labels", tmp_path / "out")
    assert read(tmp_path / "out/labels") == files
    assert result.sources[0].pieces < 30
