"""Simulated hosts for tests and benchmarks: Linux network namespaces on a bridge, with limited upload bandwidth.

Namespaces need root and iproute2. Without them, `limited` raises `Unavailable`, and the other helpers fall back to
the loopback interface.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path


class Unavailable(Exception):
    """This machine cannot create the requested hosts. The message gives the reason."""


@dataclass(frozen=True)
class Host:
    name: str
    address: str
    prefix: tuple[str, ...] = ()  # Prepend this to a command to run the command on this host.


LOOPBACK = Host("loopback", "127.0.0.1")
_CLONE_NEWNET = 0x40000000


def enter(host: Host) -> None:
    """Move the calling thread, and the threads and processes that it starts, to a host. Raises `Unavailable`."""
    with Path(f"/run/netns/{host.name}").open() as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
            raise Unavailable(f"setns: {os.strerror(ctypes.get_errno())}")


def _ip(*words: str) -> None:
    result = subprocess.run(["ip", *words], capture_output=True, text=True, check=False)
    if result.returncode:
        raise Unavailable(f"ip {' '.join(words)}: {result.stderr.strip()}")


@contextmanager
def limited(
    upload_bytes_per_second: Sequence[int],
    burst_bytes: int = 128 * 1024,
    burst_seconds: float = 0.0,
    network: str = "10.77",
) -> Iterator[tuple[list[Host], Host]]:
    """Create one host per upload rate on a common bridge. Yields these hosts, and an unlimited host for trackers.

    Rates are enforced by a token bucket filter (`tbf`), and 0 means unlimited. The bucket holds `burst_bytes`, or
    `burst_seconds` of traffic if that is more. A large bucket lets a link catch up after a virtual machine has
    stalled. `network` is the first two octets of a /16. Raises `Unavailable`.
    """
    if os.geteuid() != 0:
        raise Unavailable("network namespaces need root")
    if not shutil.which("ip") or not shutil.which("tc"):
        raise Unavailable("network namespaces need ip and tc (Debian: iproute2)")
    name_prefix = f"tb{os.getpid() % 10_000}"
    bridge = f"{name_prefix}br"
    namespaces: list[str] = []
    try:
        _ip("netns", "add", bridge)
        namespaces.append(bridge)
        _ip("-n", bridge, "link", "add", "br0", "type", "bridge")
        _ip("-n", bridge, "link", "set", "br0", "up")
        _ip("-n", bridge, "link", "set", "lo", "up")
        _ip("-n", bridge, "addr", "add", f"{network}.255.254/16", "dev", "br0")
        hosts = []
        for number, rate in enumerate(upload_bytes_per_second, 1):
            name = f"{name_prefix}n{number}"
            _ip("netns", "add", name)
            namespaces.append(name)
            _ip(
                "link",
                "add",
                f"v{number}",
                "netns",
                bridge,
                "type",
                "veth",
                "peer",
                "name",
                "eth0",
                "netns",
                name,
            )
            _ip("-n", bridge, "link", "set", f"v{number}", "master", "br0", "up")
            address = f"{network}.{number // 250}.{number % 250 + 1}"
            _ip("-n", name, "addr", "add", f"{address}/16", "dev", "eth0")
            _ip("-n", name, "link", "set", "eth0", "up")
            _ip("-n", name, "link", "set", "lo", "up")
            _ip("-n", name, "route", "add", "default", "via", f"{network}.255.254")
            run = ["ip", "netns", "exec", name]
            subprocess.run(
                [*run, "sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno"],
                check=False,
                capture_output=True,
            )
            if rate:
                burst = max(burst_bytes, int(rate * burst_seconds))
                command = ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", f"{rate * 8}bit",
                           "burst", str(burst), "latency", "50ms"]  # fmt: skip
                result = subprocess.run([*run, *command], capture_output=True, text=True, check=False)
                if result.returncode:
                    raise Unavailable(f"{' '.join(command)}: {result.stderr.strip()}")
            hosts.append(Host(name, address, tuple(run)))
        yield hosts, Host(bridge, f"{network}.255.254", ("ip", "netns", "exec", bridge))
    finally:
        for name in reversed(namespaces):
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


@contextmanager
def hosts_or_loopback(count: int) -> Iterator[list[Host]]:
    """Yield `count` hosts in separate network namespaces, or the loopback host `count` times if that is impossible."""
    with ExitStack() as stack:
        try:
            hosts, _ = stack.enter_context(limited([0] * count))
        except Unavailable:
            hosts = [LOOPBACK] * count
        yield hosts


@contextmanager
def quiet_loopback() -> Iterator[Host]:
    """Yield a namespace whose loopback uses Reno congestion control, or the machine's own loopback as a fallback.

    The system default may be BBR, which loses about a quarter of the throughput on loopback.
    """
    name = f"tblo{os.getpid() % 10_000}"
    if os.geteuid() != 0 or not shutil.which("ip"):
        yield LOOPBACK
        return
    try:
        _ip("netns", "add", name)
        _ip("-n", name, "link", "set", "lo", "up")
    except Unavailable:
        yield LOOPBACK
        return
    run = ("ip", "netns", "exec", name)
    try:
        subprocess.run(
            [*run, "sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno"], check=False, capture_output=True
        )
        yield Host("loopback", "127.0.0.1", run)
    finally:
        subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
