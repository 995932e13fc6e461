"""Several commands use one home at once: from several terminals, in one process and through the control socket."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import trimaran
from peer.daemon.lifecycle import Daemon
from peer.home.saved_login import load_login
from testkit.peers.devices import Device, Devices, fails
from testkit.trackers.in_memory import PASSWORD
from testkit.waiting import until
from trimaran.client import Client
from trimaran.daemon.connection import ask_to_exit
from trimaran.daemon.lifecycle import connect_to_daemon
from trimaran.errors import Exit, NotFoundError, TrimaranError, UnfinishedError, UsageError
from trimaran.protocol import Call, build_id, encode_message
from trimaran.reports import Limits, Progress, State
from trimaran.rpc.method import RpcMethod
from trimaran.settings import HomeOptions
from trimaran_cli.client import CommandClient

SIZE = 8 << 20
SLOW = 1 << 20


async def under_way(device: Device) -> None:
    await device.until_transfers(lambda rows: any(row.done_bytes for row in rows))


@pytest.fixture
async def two(devices: Devices, tmp_path: Path) -> tuple[Device, Device]:
    """Return Ada, who shares hull.bin, and Ben."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(SIZE))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    return ada, ben


async def test_a_waiting_get_reports_that_its_download_was_paused(
    two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    waiting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=SLOW))
    await under_way(ben)
    await ben.transfers.pause("boats/hull.bin")
    with pytest.raises(TrimaranError) as error:
        await waiting
    assert error.value.exit_code is Exit.UNFINISHED
    assert (error.value.code, [row.state for row in await ben.transfers.list()]) == (
        "unfinished",
        [State.PAUSED],
    )
    assert "trimaran transfer resume boats/hull.bin" in error.value.hint


async def test_a_waiting_get_reports_that_its_download_was_cancelled(
    two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    waiting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=SLOW))
    await under_way(ben)
    await ben.transfers.cancel("boats/hull.bin")
    with pytest.raises(TrimaranError) as error:
        await waiting
    assert error.value.exit_code is Exit.UNFINISHED
    assert error.value.code == "cancelled"
    assert "kept" not in error.value.hint
    assert list((tmp_path / "there").iterdir()) == []


async def test_a_get_that_a_logout_interrupts_does_not_claim_that_its_data_was_deleted(
    two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    waiting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=SLOW))
    await under_way(ben)
    await ben.call(lambda client: client.account.logout())
    with pytest.raises(TrimaranError) as error:
        await waiting
    assert (error.value.code, error.value.outcome) == ("peer-stopped", "indefinite")


async def test_get_waits_while_its_download_is_verified(two: tuple[Device, Device], tmp_path: Path) -> None:
    _, ben = two
    waiting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=4 << 20)
    )
    await under_way(ben)
    await ben.verify("boats/hull.bin")
    report = await waiting
    assert Path(report.path).stat().st_size == SIZE


async def test_one_of_several_waiting_gets_may_be_interrupted(
    two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    first = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=4 << 20))
    await under_way(ben)
    second = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=4 << 20))
    progress: list[Progress] = []
    second.cancel()
    third = asyncio.create_task(
        ben.get(
            "boats/hull.bin", tmp_path / "there", down_bytes_per_second=4 << 20, on_progress=progress.append
        )
    )
    await until(lambda: progress)
    first.cancel()
    report = await third
    assert Path(report.path).stat().st_size == SIZE


async def test_several_gets_of_one_file_make_one_download(two: tuple[Device, Device], tmp_path: Path) -> None:
    ada, ben = two
    reports = await asyncio.gather(
        *(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=4 << 20) for _ in range(3))
    )
    assert {report.path for report in reports} == {str(tmp_path / "there/hull.bin")}
    assert list((tmp_path / "there").iterdir()) == [tmp_path / "there/hull.bin"]
    assert (await ada.transfers.list())[0].uploaded_bytes < 1.5 * SIZE
    assert len(await ben.transfers.list()) == 1


async def test_a_file_may_be_downloaded_into_two_folders_at_once(
    two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    waiting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=SLOW))
    await under_way(ben)
    other = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "elsewhere"))
    await ben.until_transfers(lambda rows: len(rows) == 2)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    assert (await other).received_bytes < SIZE
    (tmp_path / "link").symlink_to(tmp_path / "there")
    await ben.get("boats/hull.bin", tmp_path / "link")  # This is another path to the same folder.
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE] * 2
    for folder in ("there", "elsewhere"):
        assert (tmp_path / folder / "hull.bin").read_bytes() == (tmp_path / "hull.bin").read_bytes()


async def test_a_complete_file_stays_complete_when_its_user_is_removed_from_the_group(
    devices: Devices, two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    await ben.get("boats/hull.bin", tmp_path / "there")
    reply = await devices.trackers.call("DELETE", "/v1/groups/boats/members/ben", login=devices.owner_login)
    assert reply.status == 200, reply.body
    (row,) = await ben.until_transfers(lambda rows: rows[0].state is not State.COMPLETE)
    assert (row.state, row.done_bytes, row.is_group_lost) == (State.WAITING, SIZE, True)
    await ben.restart()
    assert (await ben.transfers.list())[0].done_bytes == SIZE


# --- over the socket ------------------------------------------------------------------------------


def in_thread(call: Callable[..., Any], *positional: Any, **named: Any) -> asyncio.Task[Any]:
    return asyncio.create_task(asyncio.to_thread(call, *positional, **named))


async def test_results_events_and_errors_cross_the_socket(two: tuple[Device, Device], tmp_path: Path) -> None:
    _, ben = two
    who = await ben.call(lambda client: client.account.whoami())
    assert (who.user, who.peer_id) == ("ben", ben.peer_id)
    assert await ben.call(lambda client: client.limits()) == Limits()
    progress: list[Progress] = []
    report = await ben.get("boats/hull.bin", tmp_path / "there", checksum=True, on_progress=progress.append)
    assert report.sha256
    assert progress[-1].size_bytes == SIZE
    assert (await ben.verify("boats/hull.bin")).state is State.COMPLETE
    assert [row.path for row in await ben.transfers.list()] == [report.path]
    assert (await ben.unshare("boats/hull.bin", force=True)).revision
    with pytest.raises(NotFoundError):
        await ben.transfers.pause("boats/hull.bin")


@pytest.mark.parametrize("way", ["callback", "close"])
async def test_a_cancelled_get_has_paused_its_download_when_it_returns(
    two: tuple[Device, Device], tmp_path: Path, way: str
) -> None:
    _, ben = two

    def download(client: Client) -> None:
        def on_progress(progress: Progress) -> None:
            if progress.done_bytes and way == "callback":
                raise ConnectionResetError("the caller's own")
            if progress.done_bytes:
                client.close()

        client.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=SLOW, on_progress=on_progress)

    with pytest.raises(ConnectionResetError if way == "callback" else TrimaranError):
        await ben.call(download)
    assert [row.state for row in await ben.transfers.list()] == [State.PAUSED]


async def test_stopping_the_daemon_ends_waiting_calls_and_the_next_start_continues(
    two: tuple[Device, Device], tmp_path: Path
) -> None:
    _, ben = two
    waiting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=SLOW))
    await under_way(ben)
    await ben.stop()
    assert isinstance(await fails("peer-stopped", waiting), UnfinishedError)
    await ben.start()
    await until((tmp_path / "there/hull.bin").exists)


async def test_only_share_and_ls_default_to_the_only_group(devices: Devices) -> None:
    ada = await devices.add("ada")
    assert await ada.ls(None) == []
    with pytest.raises(UsageError):
        await ada.call(lambda client: client.groups.delete(None))  # type: ignore[arg-type]


async def test_numbers_out_of_range_are_rejected(devices: Devices) -> None:
    ada = await devices.add("ada")
    for call in (
        ada.links.create("boats/x", valid_seconds=10**15),
        ada.sync.add("boats", mode="receive-only", quota_bytes=-1),
    ):
        assert "Expected `int`" in (await fails("usage", call)).message


async def test_a_serving_daemon_rejects_a_call_for_another_cluster(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    await devices.add("ada")
    with pytest.raises(TrimaranError) as error:
        await in_thread(
            trimaran.connect(devices.directory / "ada", trackers=["https://127.0.0.1:1"]).trackers
        )
    assert error.value.code == "other-cluster"


async def test_a_call_that_arrives_while_the_peer_stops_is_not_accepted(devices: Devices) -> None:
    ada = await devices.add("ada")
    reader, writer = await asyncio.open_unix_connection(ada.home / "control.sock")
    # After this response, the server has also accepted the first connection.
    assert not await in_thread(ask_to_exit, devices.directory / "ada", if_idle=True)
    await ada.stop()
    writer.write(encode_message(Call("transfers.list", {}, build_id())))
    assert await reader.read() == b""
    writer.close()


async def test_calls_in_a_row_share_a_socket_and_survive_a_restart(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("trimaran.daemon.connection", "peer.daemon.control_server"):
        monkeypatch.setattr(f"{module}.IDLE_SECONDS_MAX", 600)
    ada, opened = await devices.add("ada"), []

    def connect(home: Path) -> socket.socket | None:
        opened.append(connect_to_daemon(home))
        return opened[-1]

    monkeypatch.setattr("trimaran.daemon.connection.connect_to_daemon", connect)
    with trimaran.connect(ada.home) as client:
        for count in (1, 2):
            for _ in range(5):
                assert await in_thread(client.transfers.list) == []
            assert len(opened) == count
            await ada.restart()
    assert [sock.fileno() for sock in opened] == [-1, -1]


async def test_a_late_event_does_not_reach_the_next_call_on_its_socket(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("trimaran.daemon.connection", "peer.daemon.control_server"):
        monkeypatch.setattr(f"{module}.IDLE_SECONDS_MAX", 600)
    ada, senders, notes = await devices.add("ada"), [], list[str]()

    async def dispatch(_host: object, _name: str, _data: object, send_event: Any, _send_data: object) -> Any:
        senders.append(send_event)
        for number, send in enumerate(senders):
            send("on_note", f"call {number}")
            await asyncio.sleep(0)

    monkeypatch.setattr("peer.daemon.control_server.dispatch", dispatch)
    monkeypatch.setattr(RpcMethod, "decode_result", lambda _, value: value)
    with trimaran.connect(ada.home) as client:
        for _ in range(2):
            await in_thread(client.files.deleted_from, "boats/work", on_note=notes.append)
    assert notes == ["call 0", "call 1"]


async def test_an_unexpected_error_of_the_running_peer_leaves_a_crash_log(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await devices.add("ada")
    monkeypatch.setattr(ada.internals.session, "list_transfers", lambda: {}["defect"])
    with pytest.raises(TrimaranError) as error:
        await ada.transfers.list()
    assert (error.value.exit_code, error.value.code, error.value.outcome) == (
        Exit.UNEXPECTED,
        "unexpected",
        "indefinite",
    )
    (log,) = (devices.directory / "ada").glob("crash-*.log")
    assert str(log) in error.value.hint
    assert "KeyError: 'defect'" in log.read_text()


async def test_only_the_owner_may_use_the_socket_and_other_files_keep_their_modes(tmp_path: Path) -> None:
    modes: set[int] = set()

    async def write_files() -> None:
        for number in itertools.count():
            (file := tmp_path / f"{number}").touch()
            modes.add(stat.S_IMODE(file.stat().st_mode))
            await asyncio.sleep(0)

    before = os.umask(0o022)
    writing = asyncio.create_task(write_files())
    try:
        server = Daemon(HomeOptions(home=str(tmp_path))).control
        for _ in range(20):
            await server.listen(tmp_path / "control.sock")
            assert stat.S_IMODE((tmp_path / "control.sock").stat().st_mode) == 0o600
            assert not await in_thread(ask_to_exit, tmp_path, if_idle=True)
            await server.stop()
    finally:
        writing.cancel()
        os.umask(before)
    assert modes == {0o644}


async def test_logging_in_through_a_running_peer_keeps_its_socket(devices: Devices) -> None:
    ada = await devices.add("ada")
    socket_file = (ada.home / "control.sock").stat().st_ino
    with CommandClient(ada.options) as client:
        for _ in range(2):
            before = load_login(ada.home)
            await in_thread(client.account.login, "ada", PASSWORD)
            assert load_login(ada.home) != before
    assert (ada.home / "control.sock").stat().st_ino == socket_file


async def test_a_stale_socket_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / ("long" * 30)  # This path is longer than the kernel allows for a socket.
    home.mkdir()
    with socket.socket(socket.AF_UNIX) as stale:
        monkeypatch.chdir(home)
        stale.bind("control.sock")
    server = Daemon(HomeOptions(home=str(home))).control
    await server.listen(home / "control.sock")
    assert not await in_thread(ask_to_exit, home, if_idle=True)
    await server.stop()
    assert not (home / "control.sock").exists()


@pytest.mark.parametrize(
    "connect", [trimaran.connect, lambda home: CommandClient(HomeOptions(home=str(home)))]
)
def test_a_call_that_starts_after_close_does_not_run(
    connect: Callable[[Path], trimaran.Client], tmp_path: Path
) -> None:
    """Ctrl-C closes a client while another thread is about to call it. Nothing would cancel that call."""
    client = connect(tmp_path / "home")
    client.close()
    with pytest.raises(TrimaranError) as raised:
        client.transfers.list()
    assert raised.value.code == "interrupted"
    assert not (tmp_path / "home").exists()
