"""The sender of a link chooses the name of the download, and must not be able to plant a startup file."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from testkit.files import write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import DownloadOptions, SendResult
from trimaran.tasks import cancel_and_wait


@pytest.mark.parametrize("name", [".ssh", "LaunchAgents", "bin"])
async def test_an_unsafe_name_is_received_only_into_a_folder_of_its_own(
    devices: Devices, tmp_path: Path, name: str
) -> None:
    eve, ben = await devices.add("eve"), await devices.add("ben")
    payload, in_use = write(tmp_path / "out", payload="evil"), write(tmp_path / "in-use", notes="mine")
    results: list[SendResult] = []
    sending = asyncio.create_task(
        eve.call(lambda client: client.send(payload, name=name, on_ready=results.append))
    )
    try:
        await until(lambda: results)
        # Percent-encoding hides the name from the recipient.
        link = results[0].link.replace(name, "".join(f"%{byte:02X}" for byte in name.encode()), 1)
        with pytest.raises(TrimaranError) as rejected:
            await ben.call(lambda client: client.receive(link, in_use, DownloadOptions(replace=True)))
        assert rejected.value.code == "unsafe-path"
        assert [path.name for path in in_use.iterdir()] == ["notes"]

        for _ in range(2):  # The command can be repeated.
            await ben.call(lambda client: client.receive(link, tmp_path / "new", DownloadOptions()))
        assert (tmp_path / "new" / name / "payload").read_text() == "evil"
    finally:
        await cancel_and_wait(sending)
