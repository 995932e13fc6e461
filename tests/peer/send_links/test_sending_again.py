"""Sending a path again reuses its link only if the content is the same."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from peer.send_links.link import parse_send_link
from peer.session.send_link import LinkSession
from testkit.files import write
from testkit.peers.devices import Device, Devices
from testkit.waiting import until
from trimaran.reports import DownloadOptions, SendResult
from trimaran.tasks import cancel_and_wait


async def send(device: Device, path: Path, exclude: tuple[str, ...] = ()) -> str:
    """Send a path for a moment, and return its link."""
    results: list[SendResult] = []
    await device.call(
        lambda client: client.send(path, on_ready=results.append, exclude=exclude, valid_seconds=1)
    )
    return results[0].link


async def test_changed_content_gets_a_new_secret(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    folder = write(tmp_path / "out", offer="for the first customer", notes="private")
    first = await send(ana, folder, exclude=("notes",))
    write(folder, offer="for the second customer only")
    results: list[SendResult] = []
    sending = asyncio.create_task(ana.call(lambda client: client.send(folder, on_ready=results.append)))
    try:
        await until(lambda: results)
        second = results[0].link
        assert parse_send_link(second).secret != parse_send_link(first).secret
        await ben.call(lambda client: client.receive(second, tmp_path / "in", DownloadOptions()))
    finally:
        await cancel_and_wait(sending)
    received = {file.name: file.read_text() for file in (tmp_path / "in/out").iterdir()}
    assert received == {"offer": "for the second customer only"}, "the patterns are still inherited"
    assert await send(ana, folder) == second


async def test_the_temporary_home_is_not_checked_for_clones(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, sessions = await devices.add("ana"), []
    serve = LinkSession.serve

    async def serve_and_announce(session: LinkSession) -> None:
        await serve(session)
        await (await session.start_engine()).agent.announcer.flush()
        sessions.append(session)

    monkeypatch.setattr(LinkSession, "serve", serve_and_announce)
    monkeypatch.setattr(LinkSession, "account", account := AsyncMock())
    await send(ana, write(tmp_path / "out", offer="text"))
    assert sessions and not account.called, "a send link has no account in which to claim its key"
