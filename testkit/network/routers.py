"""Simulated home routers in network namespaces, with nftables for NAT and miniupnpd for port mapping.

No namespace is connected to this machine's real network.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.network_namespaces import Host, Unavailable
from testkit.processes import Process, wait_until

OUTSIDE = "11.77"  # miniupnpd does not work if the router's WAN address is private or reserved.
_RULES = """
table inet filter {
    chain miniupnpd {}
    chain prerouting_miniupnpd {}
    chain postrouting_miniupnpd {}
    chain input { type filter hook input priority 0; iifname eth0 ct state new drop; }
    chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
    chain postrouting { type nat hook postrouting priority 100; oifname eth0 masquerade; }
}
"""


def run_on(host: Host, command: str, stdin: str = "") -> str:
    result = subprocess.run([*host.prefix, "sh", "-ec", command], input=stdin, capture_output=True, text=True)
    if result.returncode:
        raise Unavailable(f"{command}: {result.stderr.strip()}")
    return result.stdout


@contextmanager
def behind(router: Host, network: str) -> Iterator[Host]:
    """Turn a host into a NAT router, and yield a new host on its LAN.

    `network` is the first three octets of the LAN, such as "192.168.1". Raises `Unavailable`.
    """
    name = f"{router.name}h"
    host = Host(name, f"{network}.2", ("ip", "netns", "exec", name))
    subprocess.run(["ip", "netns", "add", name], check=True)
    try:
        run_on(
            router,
            f"ip link add lan up type veth peer name eth0 netns {name}; ip addr add {network}.1/24 dev lan",
        )
        run_on(router, "echo 1 > /proc/sys/net/ipv4/ip_forward; nft -f -", _RULES)
        run_on(host, f"ip link set lo up; ip link set eth0 up; ip addr add {host.address}/24 dev eth0")
        run_on(host, f"ip route add default via {network}.1")
        yield host
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=False)


@contextmanager
def port_mapping_service(router: Host, protocol: str, folder: Path) -> Iterator[None]:
    """Run a port mapping service on the router. `protocol` is "natpmp" or "upnp". Raises `Unavailable`."""
    if not shutil.which("miniupnpd"):
        raise Unavailable("miniupnpd is not installed (Debian: miniupnpd-nftables)")
    settings = folder / f"{protocol}.conf"
    switches = [f"enable_{name}={'yes' if name == protocol else 'no'}" for name in ("natpmp", "upnp")]
    settings.write_text("\n".join(["ext_ifname=eth0", "listening_ip=lan", *switches, ""]))
    command = ["miniupnpd", "-d", "-f", str(settings), "-P", str(settings.with_suffix(".pid"))]
    daemon = Process(command, settings.with_suffix(".log"), prefix=router.prefix)
    try:
        wait_until(lambda: bool(run_on(router, "ss -Hlun")), 10, "miniupnpd listens", [daemon])
        yield
    finally:
        daemon.stop()


def forwards_a_port(router: Host) -> bool:
    return "dnat" in run_on(router, "nft list chain inet filter prerouting_miniupnpd")


def received_from_outside(router: Host) -> int:
    """Return the number of bytes that the router has received on its WAN interface."""
    return int(run_on(router, "cat /proc/net/dev").partition("eth0:")[2].split()[0])
