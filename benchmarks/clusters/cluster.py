"""The interface through which the consensus benchmark drives a three-node cluster, and a minimal HTTP client."""

from __future__ import annotations

import json
import ssl
import time
import urllib.error
import urllib.request
from abc import ABC, abstractmethod
from functools import cache
from pathlib import Path

from testkit.processes import Process

VALUE_BYTES = 64
KEYS = 1000


@cache
def _tls(certificate: Path | None) -> ssl.SSLContext:
    """Like wrk, the helper client does not verify the certificates, which each cluster creates for itself."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if certificate is not None:
        context.load_cert_chain(certificate)
    return context


def ask(
    url: str,
    method: str = "GET",
    body: object = None,
    headers: dict[str, str] | None = None,
    seconds: float = 5.0,
    certificate: Path | None = None,
) -> tuple[int, dict[str, object]]:
    """Send one JSON request. Return the status and the parsed body, with status 0 if there was no response."""
    data = json.dumps(body).encode() if body is not None else None
    request = urllib.request.Request(
        url, data, {"Content-Type": "application/json", **(headers or {})}, method=method
    )
    try:
        with urllib.request.urlopen(request, timeout=seconds, context=_tls(certificate)) as response:
            return response.status, json.loads(response.read() or b"{}")
    except urllib.error.HTTPError as error:
        raw = error.read()
        try:
            return error.code, json.loads(raw)
        except ValueError:
            return error.code, {}
    except OSError, ValueError:
        return 0, {}


class Cluster(ABC):
    """A three-node cluster under test. Nodes are numbered from 0."""

    name: str
    certificate: Path | None = None  # A PEM file with the certificate and key that clients must present.

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: list[Process] = []
        self.urls: list[str] = []

    @staticmethod
    @abstractmethod
    def missing() -> str | None:
        """Return the reason why this system cannot run on this machine, or None."""

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def restart(self, number: int) -> None: ...

    @abstractmethod
    def leader(self) -> int | None: ...

    @abstractmethod
    def revision(self) -> int:
        """Return the leader's revision, which counts the committed writes."""

    @abstractmethod
    def load_script(self) -> str:
        """Return a Lua script for `wrk`, in which each request is one write of about `VALUE_BYTES`.

        The thread number `id` must be a global in the script, because `setup` cannot set locals.
        """

    @abstractmethod
    def write_once(self, number: int, sequence: int, seconds: float) -> bool:
        """Send one write to node `number`, and return whether it was acknowledged within `seconds`."""

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()

    def wait_for_leader(self) -> int:
        """Wait for a leader, and return its number. A busy machine can cause an election at any time."""
        until = time.monotonic() + 30
        while (leader := self.leader()) is None:
            if time.monotonic() > until:
                raise TimeoutError(f"{self.name} has had no leader for 30 s")
            time.sleep(0.05)
        return leader

    def cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.nodes)

    def peak_bytes(self) -> int:
        return max((node.peak_bytes() for node in self.nodes), default=0)
