"""Desktop notifications, over a real D-Bus session whose notification service the test provides."""

from __future__ import annotations

import asyncio
import html
import logging
import os
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cluster.client.faults import Location, Reader, describe_fault
from peer.daemon import notifications
from peer.rpc.admin.health import Health
from peer.web.file_manager import reveal
from testkit.files import write
from testkit.peers.devices import Device, Devices, fast
from testkit.trackers.in_memory import unreachable
from testkit.waiting import eventually, until

if sys.platform != "linux" or not shutil.which("dbus-daemon"):
    pytest.skip("dbus-daemon is not installed", allow_module_level=True)

from dbus_fast import Message
from dbus_fast.aio import MessageBus

SERVICE, OBJECT = "org.freedesktop.Notifications", "/org/freedesktop/Notifications"
INTERFACE = f"""<node><interface name="{SERVICE}">
<method name="Notify"><arg type="s"/><arg type="u"/><arg type="s"/><arg type="s"/><arg type="s"/><arg type="as"/>
<arg type="a{{sv}}" name="hints"/><arg type="i"/><arg type="u" direction="out"/></method>
<method name="GetCapabilities"><arg type="as" direction="out"/></method>
<method name="GetServerInformation">{'<arg type="s" direction="out"/>' * 4}</method>
<signal name="ActionInvoked"><arg type="u"/><arg type="s"/></signal>
</interface></node>"""


class Desktop:
    """Implements the Desktop Notifications Specification, and records the body of each notification."""

    def __init__(self, bus: MessageBus, log: pytest.LogCaptureFixture) -> None:
        self.bus = bus
        self._log = log
        self.bodies: list[str] = []
        bus.add_message_handler(self._reply)

    def _reply(self, call: Message) -> Message | None:
        match call.member:
            case "Introspect":
                return Message.new_method_return(call, "s", [INTERFACE])
            case "GetCapabilities":
                return Message.new_method_return(call, "as", [["actions", "body", "body-markup"]])
            case "GetServerInformation":
                return Message.new_method_return(call, "ssss", ["test", "test", "1", "1.2"])
            case "Notify":
                self.bodies.append(call.body[4])
                return Message.new_method_return(call, "u", [len(self.bodies)])
        return None

    async def until_shown(self, text: str) -> None:
        await until(lambda: any(text in body for body in self.bodies), what=f"a notification with {text!r}")

    async def click(self) -> None:
        """Click the latest notification, once its sender has received its id.

        A sender drops a click that arrives together with the id. No person is that fast, but a test can be.
        """
        await until(lambda: self._log.text.count("Notification sent") == len(self.bodies))
        await self.bus.send(
            Message.new_signal(OBJECT, SERVICE, "ActionInvoked", "us", [len(self.bodies), "default"])
        )


@pytest.fixture
async def desktop(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[Desktop]:
    caplog.set_level(logging.DEBUG, "desktop_notifier")
    daemon = await asyncio.create_subprocess_exec(
        "dbus-daemon", "--session", "--nofork", "--print-address", stdout=asyncio.subprocess.PIPE
    )
    assert daemon.stdout is not None
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", (await daemon.stdout.readline()).decode().strip())
    bus = await MessageBus().connect()
    await bus.request_name(SERVICE)
    yield Desktop(bus, caplog)
    bus.disconnect()
    daemon.terminate()
    await daemon.wait()


@pytest.fixture
async def ana(desktop: Desktop, devices: Devices) -> Device:
    return await devices.add("ana", timings=fast(notice_seconds=0.05))


async def set_notifications(device: Device, value: str) -> None:
    await device.call(lambda client: client.config("notifications", value))


async def ask_to_join(devices: Devices, user: str) -> None:
    login = await devices.trackers.user(user)
    assert (await devices.trackers.call("POST", "/v1/groups/boats/join-requests", login=login)).status == 200


async def test_conflicts_are_grouped_and_ordinary_changes_are_silent(
    desktop: Desktop, devices: Devices, ana: Device, tmp_path: Path
) -> None:
    ben = await devices.add("ben", timings=fast(notice_seconds=0.05))
    await set_notifications(ben, "false")
    anas, bens = write(tmp_path / "anas", **dict.fromkeys("abcde", "one")), tmp_path / "bens"
    await ana.sync.add("boats/site", anas)
    await ben.sync.add("boats/site", bens)
    await ben.until_sync(lambda folder: folder.sync_state == "up-to-date")
    await ben.sync.pause("boats/site")
    write(bens, **dict.fromkeys("abcde", "Ben's text"))
    write(anas, **dict.fromkeys("abcde", "Ana's"))
    await eventually(lambda: ana.files.stat("boats/site"), lambda entry: entry.size_bytes == 25)
    await set_notifications(ana, "false")  # A slow machine must not split the burst.
    await ben.sync.resume("boats/site")
    await ana.until_sync(lambda folder: len(folder.conflicts) == 5)
    await set_notifications(ana, "true")
    await desktop.until_shown("site: a was changed on two devices")

    write(anas, **{".env": "TOKEN=1"})
    question = await ana.until_asked("secrets", 1)
    await desktop.until_shown(question.message)
    conflicts, last = desktop.bodies
    assert conflicts.endswith("And 2 more.") and "two devices" not in last


async def test_a_new_two_way_folder_is_announced_once(
    desktop: Desktop, devices: Devices, ana: Device, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    await set_notifications(ben, "false")
    await ana.sync.add("boats/anas", write(tmp_path / "anas", file="Ana syncs this already."))
    await ben.share(write(tmp_path / "release", file="Only Ben edits this."))
    await ben.sync.add("boats/site", write(tmp_path / "site", index="index"))
    await desktop.until_shown("boats has the folder site.")
    await ask_to_join(devices, "cho")
    await desktop.until_shown("cho asks")  # The daemon has recorded the announcement before it sends this.

    await ana.stop()
    await ben.sync.add("boats/plans", write(tmp_path / "plans", plan="plan"))
    await ana.start()
    await desktop.until_shown("boats has the folder plans.")
    assert "".join(desktop.bodies).count("has the folder") == 2


async def test_requests_are_escaped_and_a_click_opens_their_page(
    desktop: Desktop, devices: Devices, ana: Device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = tmp_path / "opened"
    write(tmp_path / "bin", **{"xdg-open": f'#!/bin/sh\necho "$1" > {opened}\n'})
    (tmp_path / "bin/xdg-open").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    await ask_to_join(devices, "<b>ben")
    await desktop.until_shown("&lt;b&gt;ben asks to join boats.")
    await desktop.click()
    await until(lambda: opened.exists() and opened.read_text().endswith("/group/boats/people\n"))

    await (await devices.add("cho")).replicas.add("boats", tmp_path / "replica")
    await desktop.until_shown("cho's device offers to store all files and versions of boats.")


async def test_a_request_that_is_accepted_while_the_device_is_off_is_reported(
    desktop: Desktop, devices: Devices, ana: Device
) -> None:
    owner = await devices.trackers.user("eve")
    await devices.trackers.group("club", owner)
    await ana.call(lambda client: client.groups.join("club"))
    await ask_to_join(devices, "ben")
    await desktop.until_shown("ben asks")  # Ana's daemon has now seen her own request too.
    await ana.stop()
    await devices.trackers.member("club", "ana", "accept", owner)
    await ana.start()
    await desktop.until_shown("Your request to join club was accepted.")


@pytest.mark.long
async def test_stuck_sync_is_reported_once_the_desktop_is_ready(
    desktop: Desktop, devices: Devices, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await desktop.bus.release_name(SERVICE)
    ana = await devices.add("ana", timings=fast(notice_seconds=0.05, stuck_seconds=0.2))
    await ana.sync.add("boats/site", write(tmp_path / "site", a="one"))
    await unreachable(devices.trackers)
    write(tmp_path / "site", a="one and two")
    await until(lambda: "Notification failed" in caplog.text)
    await desktop.bus.request_name(SERVICE)
    await desktop.until_shown("cannot be reached, so sync has stopped")
    [problem] = (await ana.call(lambda client: client.status())).problems
    assert html.unescape(desktop.bodies[-1]) == f"{problem.cause} {problem.remedy}"


async def test_a_service_that_starts_before_the_desktop_finds_it(
    desktop: Desktop,
    devices: Devices,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    exported, opened, bus = tmp_path / "exported", tmp_path / "opened", os.environ["DBUS_SESSION_BUS_ADDRESS"]
    exported.write_text("EDITOR=$'vi -n'\n")
    scripts = {
        "systemctl": f'[ "$*" = "--user show-environment" ] && cat {exported}',
        "xdg-open": f'echo "$WAYLAND_DISPLAY $1" >> {opened}',
        "dbus-send": "false",
    }
    for name, script in scripts.items():
        (write(tmp_path / "bin", **{name: f"#!/bin/sh\n{script}\n"}) / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    monkeypatch.setenv("INVOCATION_ID", "1")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    for name in ("DISPLAY", "WAYLAND_DISPLAY", "DBUS_SESSION_BUS_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    await devices.add("ana", timings=fast(notice_seconds=0.05))
    await ask_to_join(devices, "ben")
    await until(lambda: "Notification failed" in caplog.text)
    assert not reveal(tmp_path, "exported").is_shown

    exported.write_text(f"WAYLAND_DISPLAY=wayland-7\nDBUS_SESSION_BUS_ADDRESS={bus}\n")
    assert reveal(tmp_path, "exported").is_shown
    await desktop.until_shown("ben asks to join boats.")
    await desktop.click()
    await until(lambda: opened.read_text().endswith("/group/boats/people\n"))
    assert [line.split()[0] for line in opened.read_text().splitlines()] == ["wayland-7"] * 2


async def test_the_owner_of_the_only_tracker_is_told_of_its_fault_although_heartbeats_arrive(
    desktop: Desktop, devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Reader("ana", "n1")
    problem = describe_fault("tracker-disk-full", [Location("n1", is_in_home=True)], reader, stops_sync=True)
    monkeypatch.setattr(notifications, "is_only_tracker", lambda home: True)
    monkeypatch.setattr(
        notifications, "check_health", AsyncMock(return_value=Health(None, [problem], reader))
    )
    await devices.add("ana", timings=fast(notice_seconds=0.05, stuck_seconds=0.2))
    await desktop.until_shown("The tracker on this device ran out of disk space")
