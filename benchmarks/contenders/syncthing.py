"""The Syncthing contender: a full mesh of devices, without discovery or relays.

Hashing and the index exchange happen before the timer starts. Until then, the leechers' folders are send-only.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from benchmarks.contenders.contender import Contender, Run
from testkit.network.ports import free_ports
from testkit.network_namespaces import Host
from testkit.processes import Process, wait_until

_DISABLED_OPTIONS = (
    "globalAnnounceEnabled",
    "localAnnounceEnabled",
    "relaysEnabled",
    "natEnabled",
    "crashReportingEnabled",
)


class Syncthing(Contender):
    name = "Syncthing"

    @staticmethod
    def missing() -> str | None:
        if shutil.which("syncthing") and " v2." in subprocess.check_output(
            ["syncthing", "--version"], text=True
        ):
            return None
        return "Syncthing 2 is not installed (conda-forge: syncthing)"

    def start(self) -> None:
        work = self.work
        hosts = [work.seeders[0], *work.leechers]
        self._homes = [work.folder / f"home-{number}" for number in range(len(hosts))]
        folders = [work.source.parent, *(target.parent for target in self.targets())]
        write_configs(self._homes, hosts, folders, 'type="sendonly" fsWatcherEnabled="false"')
        for host, home in zip(hosts, self._homes, strict=True):
            self.processes.append(serve(home, host))
            # Start the devices one by one, because simultaneous starts have stalled.
            self._wait(home, "globalBytes")

    def go(self) -> Run:
        before, started_at = self.cpu_seconds(), time.monotonic()
        for home in self._homes[1:]:
            _call_api(home, "config/folders/it", "-X", "PATCH", "-d", '{"type": "sendreceive"}')
        for home in self._homes[1:]:
            self._wait(home, "inSyncBytes")
        seconds = time.monotonic() - started_at
        return Run(seconds, seconds, self.cpu_seconds() - before, self.peak_bytes())

    def _wait(self, home: Path, field: str) -> None:
        """Wait until the folder is idle, and the status field `field` has reached the size of the source."""

        def has_all() -> bool:
            time.sleep(0.25)  # Poll slowly, because polling takes CPU time from the transfer.
            status = _call_api(home, "db/status?folder=it")
            if field == "inSyncBytes" and status.get("needTotalItems"):
                return False  # Directories count as bytes too, so the size is reached early.
            return bool(status.get(field, 0) >= self.work.size_bytes and status["state"] == "idle")

        wait_until(has_all, self.work.seconds_max, f"Syncthing's {field}", self.processes)


def write_configs(homes: list[Path], hosts: list[Host], folders: list[Path], folder_attributes: str) -> None:
    """Configure a full mesh of devices that share one folder. `folder_attributes` are XML attributes of that folder."""
    urls = [f"tcp://{host.address}:{port}" for host, port in zip(hosts, free_ports(len(hosts)), strict=True)]
    devices = "".join(
        f'<device id="{_generate(home)}"><address>{url}</address></device>'
        for home, url in zip(homes, urls, strict=True)
    )
    for home, url, folder in zip(homes, urls, folders, strict=True):
        (home / "config.xml").write_text(
            f'<configuration version="36"><folder id="it" path="{folder}" {folder_attributes}>'
            f'{devices}</folder>{devices}<gui enabled="true"><address>{home}/api</address><apikey>key</apikey></gui>'
            f"<options><listenAddress>{url}</listenAddress><urAccepted>-1</urAccepted><setLowPriority>false</setLowPriority>"
            f"{''.join(f'<{name}>false</{name}>' for name in _DISABLED_OPTIONS)}</options></configuration>"
        )


def serve(home: Path, host: Host) -> Process:
    command = ["syncthing", "serve", f"--home={home}", "--no-browser", "--no-upgrade", "--no-restart"]
    return Process(command, home / "log", prefix=host.prefix)


def is_idle(home: Path) -> bool:
    """Return whether a device has started, and is neither scanning nor downloading."""
    return bool(_call_api(home, "db/status?folder=it").get("state") == "idle")


def _generate(home: Path) -> str:
    """Generate a device's keys, and return its id."""
    subprocess.run(
        ["syncthing", "generate", f"--home={home}", "--no-port-probing"], capture_output=True, check=True
    )
    return subprocess.check_output(["syncthing", "device-id", f"--home={home}"], text=True).strip()


def _call_api(home: Path, path: str, *options: str) -> Any:
    command = [
        "curl",
        "-sf",
        "--unix-socket",
        f"{home}/api",
        "-H",
        "X-API-Key: key",
        *options,
        f"http://localhost/rest/{path}",
    ]
    return json.loads(subprocess.run(command, capture_output=True, check=False).stdout or "{}")
