"""A recipient whom nobody needs leaves at once, and the sender still sees that it has finished."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from testkit.files import write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import DownloadOptions, SendResult
from trimaran.tasks import cancel_and_wait


async def test_the_only_recipient_waits_for_no_other(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.rpc.shares.send_links.ARRIVAL_SECONDS", 86_400)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    path = write(tmp_path, offer="small") / "offer"
    results: list[SendResult] = []
    notes: list[str] = []
    parts: list[bytes] = []
    sending = asyncio.create_task(
        ana.call(lambda client: client.send(path, on_ready=results.append, on_note=notes.append))
    )
    try:
        await until(lambda: results)
        link = results[0].link
        await ben.call(lambda client: client.receive(link, tmp_path / "in", DownloadOptions()))
        await ben.call(lambda client: client.read_link(link, on_data=parts.append))
        await until(lambda: sum("finished downloading" in note for note in notes) == 2)
    finally:
        await cancel_and_wait(sending)
    assert (tmp_path / "in/offer").read_bytes() == b"".join(parts) == b"small"
