"""A tracker and devices that run as real processes on loopback, driven through the command line.

Every command that the workload tests use is spelled out in this module only.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import orjson

from testkit.cli_users import Person, first_json_output
from testkit.network.ports import free_ports
from testkit.processes import Process, wait_until

GROUP = "crew"
TIMEOUT_SECONDS = 90


def write_files(folder: Path, files: dict[str, str | bytes]) -> Path:
    """Write files, given by their relative paths, into a folder. Returns the folder."""
    for relative_path, content in files.items():
        path = folder / relative_path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def read_text(path: Path) -> str:
    """Return the content of a file, or an empty string if the file does not exist."""
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""


def wait_for_text(path: Path, text: str) -> None:
    """Wait until a file contains the text. Raises TimeoutError."""
    wait_until(lambda: text in read_text(path), TIMEOUT_SECONDS, f"{text!r} in {path}")


class Device:
    """One device, with its own home and daemon. Each method must succeed, unless it says otherwise."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.home = folder / "home"
        self.synced = folder / "synced"
        self.replica = folder / "replica"
        self.home.mkdir(parents=True)
        (self.home / "config.toml").write_text(f'listen = "127.0.0.1:{free_ports(1)[0]}"\n')
        self.cli = Person(self.home, variables={"HOME": str(folder), "TRIMARAN_MACHINE": folder.name})

    def _error_code(self, *arguments: str) -> str | None:
        result = self.cli.run(*arguments, "--json")
        if result.returncode == 0:
            return None
        return str(orjson.loads(result.stderr.splitlines()[-1])["error"]["code"])

    def start(self) -> None:
        self.cli.answer("start")

    def start_with(self, script: Path, *arguments: str) -> Process:
        """Run the daemon in the foreground, through a script that passes its last arguments to the command line."""
        command = [sys.executable, str(script), *arguments, "start", "--foreground", "--json"]
        return Process(command, self.folder / "daemon.log", environment=self.cli.environment)

    def stop(self) -> None:
        self.cli.answer("stop")

    def status(self) -> Any:
        return self.cli.answer("status")

    def share(self, path: Path) -> Any:
        """Publish a new share, or a new version of an existing share."""
        return self.cli.answer("share", str(path), "--group", GROUP, "--replace")

    def try_share(self, path: Path, *, force: bool = False) -> str | None:
        """Like `share`, but return the error code, or None on success."""
        options = ["--force"] if force else []
        return self._error_code("share", str(path), "--group", GROUP, "--replace", *options)

    def watch(self, path: Path) -> Any:
        """Share a folder, and publish its changes automatically."""
        return self.cli.answer("sync", "add", f"{GROUP}/{path.name}", str(path), "--mode", "send-only")

    def sync(
        self,
        *,
        mirror: bool = False,
        hook: str = "",
        check: str = "",
        exclude: str = "",
        from_now: bool = False,
    ) -> None:
        """Receive the group's shares in the folder `synced`."""
        arguments = ["sync", "add", GROUP, str(self.synced)]
        arguments += ["--mode", "mirror" if mirror else "receive-only"]
        if hook:
            arguments += ["--exec", hook]
        if check:
            arguments += ["--check", check]
        if exclude:
            arguments += ["--exclude", exclude]
        if from_now:
            arguments += ["--from-now"]
        self.cli.answer(*arguments)

    def sync_two_way(self, name: str, *options: str) -> Path:
        """Sync one share in both directions, and return its folder. Existing files are published."""
        self.cli.answer("sync", "add", f"{GROUP}/{name}", str(self.folder / name), *options)
        return self.folder / name

    def is_up_to_date(self) -> bool:
        return all(folder["sync_state"] == "up-to-date" for folder in self.cli.answer("sync", "list"))

    def is_sync_idle(self) -> bool:
        return bool(self.cli.answer("sync", "list")[0]["pending"] == 0)

    def get(self, name: str, folder: Path) -> None:
        self.cli.answer("get", f"{GROUP}/{name}", "--output", str(folder), "--replace")

    def has_file(self, path: str) -> bool:
        """Return whether the current version of a share has a file, given as NAME/PATH."""
        return self.cli.run("cat", f"{GROUP}/{path}").returncode == 0

    def start_paused_download(self, name: str) -> None:
        """Leave a download of a share of some megabytes unfinished and paused."""
        download = self.cli.start(
            "get", f"{GROUP}/{name}", "--output", str(self.folder), "--limit-download", "50K"
        )
        try:
            wait_until(
                lambda: any(row["state"] == "downloading" for row in self.cli.answer("transfer", "list")),
                TIMEOUT_SECONDS,
                "the start of the download",
                [download],
            )
            self.cli.answer("transfer", "pause", f"{GROUP}/{name}")
        finally:
            download.stop()

    def rename(self, name: str, new_name: str) -> None:
        self.cli.answer("mv", f"{GROUP}/{name}", new_name)

    def remove(self, name: str) -> None:
        self.cli.answer("rm", f"{GROUP}/{name}", "--yes")

    def count_versions(self, name: str) -> int:
        return len(self.cli.answer("log", f"{GROUP}/{name}"))

    def restore_previous(self, name: str) -> None:
        self.cli.answer("restore", f"{GROUP}/{name}", "--previous")

    def rollout(self, name: str) -> Any:
        return self.cli.answer("rollout", f"{GROUP}/{name}")

    def try_rollout(
        self, name: str, timeout_seconds: int = TIMEOUT_SECONDS, *, expect: int = 0
    ) -> str | None:
        """Wait for the rollout of a share. Returns the error code, or None if every device is done."""
        options = "--wait", "--expect", str(expect), "--timeout", f"{timeout_seconds}s"
        return self._error_code("rollout", f"{GROUP}/{name}", *options)


class Deployment:
    """One tracker and the group `crew`. `owner` is the first device of the user `ana`, who owns the group."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._devices: list[Device] = []
        self._markers = 0
        self._tracker: Process | None = None
        self._data = folder / "tracker"
        self._snapshot = folder / "tracker.snapshot"
        self._http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
        self._node_options = ["--node-id", "n1", "--http", self._http, "--raft", raft]
        passphrase = {"TRIMARAN_SNAPSHOT_PASSPHRASE": "a long passphrase"}
        self._operator = Person(folder / "operator", variables=passphrase)
        self.owner = self.new_device("ana")

    def start(self) -> None:
        self._operator.answer("tracker", "init", *self._node_options, "--data-dir", str(self._data))
        self._start_tracker()
        self.owner.cli.variables["TRIMARAN_PASSWORD"] = "a long password"
        invite = self._operator.answer("invite", "create", "--account")["link"]
        self.owner.cli.answer(
            "register",
            "ana",
            "--invite",
            invite,
            "--trackers",
            self._http,
            "--ca",
            str(self._data / "ca.pem"),
        )
        self.owner.start()
        self.owner.cli.answer("group", "create", GROUP)

    def stop(self) -> None:
        try:
            for device in reversed(self._devices):
                device.cli.run("stop")
        finally:
            if self._tracker is not None:
                self._tracker.kill()

    def new_device(self, name: str) -> Device:
        self._devices.append(Device(self._folder / name))
        return self._devices[-1]

    def _start_tracker(self) -> None:
        self._tracker = self._operator.start("tracker", "run", "--data-dir", str(self._data))
        first_json_output(self._tracker)

    def add_member(self, user: str) -> Device:
        """Return the running device of a new member."""
        device = self.new_device(user)
        device.cli.answer("join", self.owner.cli.answer("invite", "create", GROUP)["link"], "--name", user)
        return device

    def add_owner_device(self, name: str) -> Device:
        """Return another running device of the owner."""
        device = self.new_device(name)
        device.cli.answer("join", self.owner.cli.answer("invite", "create", "--device")["link"])
        return device

    def add_replica(self, user: str) -> Device:
        """Return the device of a new member, which stores an approved replica in its folder `replica`."""
        device = self.add_member(user)
        device.cli.answer("replica", "add", GROUP, str(device.replica))
        self.owner.cli.answer("replica", "approve", GROUP, f"{user}/{user}")
        return device

    def add_server(self, name: str) -> Device:
        """Return a device without a daemon, whose environment has an access key."""
        device = self.new_device(name)
        device.cli.variables["TRIMARAN_KEY"] = self.owner.cli.answer("key", "create", GROUP, "--name", name)[
            "key"
        ]
        return device

    def kill_tracker(self) -> None:
        assert self._tracker is not None
        self._tracker.kill()

    def save_snapshot(self) -> None:
        self._operator.answer(
            "cluster", "snapshot", str(self._snapshot), "--with-keys", "--operator", str(self._data)
        )

    def restore_snapshot(self) -> None:
        """Kill the tracker, and start a new one at the same address from the saved snapshot."""
        self.kill_tracker()
        self._data = self._folder / "restored-tracker"
        self._operator.answer(
            "tracker",
            "restore",
            "--yes",
            str(self._snapshot),
            *self._node_options,
            "--data-dir",
            str(self._data),
        )
        self._start_tracker()

    def wait_until_synced(self, device: Device) -> None:
        """Wait until a syncing device has acted on every earlier change in the group.

        The owner publishes a marker share. A device that has received the marker has seen all that came before it.
        """
        self._markers += 1
        name, token = f"marker-{self._markers}", os.urandom(8).hex()
        self.owner.share(write_files(self.owner.folder / name, {"token": token}))
        wait_for_text(device.synced / name / "token", token)
        wait_until(device.is_sync_idle, TIMEOUT_SECONDS, "the end of all downloads")
