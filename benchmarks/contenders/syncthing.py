"""The Syncthing contender: a full mesh of devices, without discovery or relays.

Hashing and the index exchange happen before the timer starts. Until then, the leechers' folders are send-only.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from benchmarks.contenders.contender import Contender, Run
from testkit.network.ports import free_ports
from testkit.processes import Process, wait_until

_DISABLED_OPTIONS = (
    "globalAnnounceEnabled",
    "localAnnounceEnabled",
    "relaysEnabled",
    "natEnabled",
    "crashReportingEnabled",
)


class Syncthing(Contender):
    name = "syncthing"

    @staticmethod
    def missing() -> str | None:
        return None if shutil.which("syncthing") else "Syncthing is not installed (Debian: syncthing)"

    def start(self) -> None:
        work = self.work
        hosts = [work.seeders[0], *work.leechers]
        self._homes = [work.folder / f"home-{number}" for number in range(len(hosts))]
        urls = [
            f"tcp://{host.address}:{port}" for host, port in zip(hosts, free_ports(len(hosts)), strict=True)
        ]
        ids = [_generate(home) for home in self._homes]
        devices = "".join(
            f'<device id="{device_id}"><address>{url}</address></device>'
            for device_id, url in zip(ids, urls, strict=True)
        )
        folders = [work.source.parent, *(target.parent for target in self.targets())]
        for host, home, url, folder in zip(hosts, self._homes, urls, folders, strict=True):
            (home / "config.xml").write_text(
                f'<configuration version="36"><folder id="it" path="{folder}" type="sendonly" fsWatcherEnabled="false">'
                f'{devices}</folder>{devices}<gui enabled="true"><address>{home}/api</address><apikey>key</apikey></gui>'
                f"<options><listenAddress>{url}</listenAddress><urAccepted>-1</urAccepted><setLowPriority>false</setLowPriority>"
                f"{''.join(f'<{name}>false</{name}>' for name in _DISABLED_OPTIONS)}</options></configuration>"
            )
            command = ["syncthing", "serve", f"--home={home}", "--no-browser", "--no-upgrade", "--no-restart"]
            self.processes.append(Process(command, home / "log", prefix=host.prefix))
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
            time.sleep(0.1)  # Poll slowly, because polling takes CPU time from the transfer.
            status = _call_api(home, "db/status?folder=it")
            return bool(status.get(field, 0) >= self.work.size_bytes and status["state"] == "idle")

        wait_until(has_all, self.work.seconds_max, f"Syncthing's {field}", self.processes)


def _generate(home: Path) -> str:
    """Generate a device's keys, and return its id."""
    output = subprocess.check_output(
        ["syncthing", "generate", f"--home={home}", "--no-default-folder"],
        text=True,
        stderr=subprocess.STDOUT,
    )
    return str(re.findall(r"Device ID: (\S+)", output)[0])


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
