"""A small internet of network namespaces, with the kinds of routers that homes and offices have.

It needs root and nftables, and is not connected to this machine's real network. It uses public address ranges,
because Python counts the documentation ranges as private.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

from testkit.network.delay_line import delay_line
from testkit.network.libtorrent_python import dht_command
from testkit.network.routers import port_mapping_service, run_on
from testkit.network_namespaces import Host, Unavailable
from testkit.processes import Process, wait_until
from trimaran.network.dht import PUBLIC_NODES

_RULES: Final = """
table ip nat {{
    chain out {{ type nat hook postrouting priority 100; oifname eth0 masquerade {nat}; }}
    chain in {{ type nat hook prerouting priority -100; }}
}}
table inet wall {{
    chain pass {{ type filter hook forward priority 0; iifname eth0 ct state new ct status & dnat == 0 drop; }}
    chain own {{ type filter hook input priority 0; iifname eth0 meta l4proto tcp ct state new {unexpected}; }}
}}
"""
_MAPPING_RULES: Final = """
table inet filter {
    chain miniupnpd {}
    chain prerouting_miniupnpd {}
    chain postrouting_miniupnpd {}
    chain prerouting { type nat hook prerouting priority -101; jump prerouting_miniupnpd; }
}
"""
_TLS_FIREWALL: Final = """
global
    maxconn 200
listen firewall
    mode tcp
    bind :8443
    timeout connect 5s
    timeout client 5m
    timeout server 5m
    tcp-request inspect-delay 5s
    tcp-request content reject unless {{ req.ssl_hello_type 1 }}
    server tracker {server}:443
"""
_numbers = itertools.count(1)


class Internet(ExitStack):
    """Creates hosts and routers, and deletes them on exit. Raises `Unavailable`."""

    def __init__(self, folder: Path) -> None:
        if os.geteuid() != 0 or not shutil.which("nft"):
            raise Unavailable("simulated routers need root and nftables")
        super().__init__()
        self.folder = folder
        self.delay_seconds = (
            0.0  # The one-way delay of the links to the backbone that are created from now on.
        )
        self._last_octets = itertools.count(10)
        self._subnets: dict[str, str] = {}  # The first three octets of each router's LAN.
        self.backbone = self._namespace()
        self._add_lan(self.backbone, "11.77.0")
        run_on(self.backbone, "ip addr add 2a00:77::1/64 dev lan")

    def host(self, router: Host | None = None, last_octet: int | None = None) -> Host:
        """Create a host in a router's LAN, or a public one, which has IPv6 too."""
        return self._plug(self._namespace(), router or self.backbone, last_octet)

    def move(self, host: Host, router: Host, last_octet: int | None = None) -> Host:
        """Carry a host into another LAN. Its connections are not closed, but carry nothing more."""
        run_on(host, "ip link delete eth0")
        return self._plug(host, router, last_octet)

    def _plug(self, host: Host, router: Host, last_octet: int | None) -> Host:
        if self.delay_seconds and router is self.backbone:
            self.enter_context(delay_line(host.name, f"{host.name}x", self.delay_seconds))
            subprocess.run(["ip", "link", "set", host.name, "netns", router.name], check=True)
            subprocess.run(
                ["ip", "link", "set", f"{host.name}x", "netns", host.name, "name", "eth0"], check=True
            )
        else:
            run_on(router, f"ip link add {host.name} type veth peer name eth0 netns {host.name}")
        run_on(router, f"ip link set {host.name} master lan up")
        host = self.renumber(host, router, last_octet)
        if router is self.backbone:
            run_on(host, f"ip addr add {ipv6_address(host)}/64 dev eth0; ip route add ::/0 via 2a00:77::1")
        return host

    def renumber(self, host: Host, router: Host, last_octet: int | None = None) -> Host:
        """Give a host an unused address, as DHCP might, or the one with this last octet."""
        subnet = self._subnets[router.name]
        address = f"{subnet}.{last_octet or next(self._last_octets)}"
        run_on(host, f"ip link set eth0 up; ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0")
        run_on(host, f"ip route add default via {subnet}.1")
        return replace(host, address=address)

    def router(
        self,
        uplink: Host | None = None,
        *,
        subnet: str = "192.168.1",
        resets: bool = False,
        is_symmetric: bool = False,
    ) -> Host:
        """Create a NAT router. It drops unexpected packets, unless it `resets` them."""
        router = self.host(uplink)
        self._add_lan(router, subnet)
        run_on(
            router,
            "nft -f -",
            _RULES.format(
                nat="fully-random" if is_symmetric else "", unexpected="accept" if resets else "drop"
            ),
        )
        return router

    def upnp_router(self, uplink: Host | None = None) -> Host:
        """Create a NAT router that forwards ports on request, by UPnP only. Raises `Unavailable`."""
        router = self.router(uplink)
        run_on(router, "nft -f -", _MAPPING_RULES)
        folder = self.folder / router.name
        folder.mkdir()
        self.enter_context(port_mapping_service(router, "upnp", folder))
        return router

    def dual_stack_host(self, router: Host) -> Host:
        """Create the only host of a LAN, with a public IPv6 address behind the router's stateful firewall."""
        return self._host_with_ipv6(router)[0]

    def ipv6_only_host(self) -> Host:
        """Create a host with a public IPv6 address behind a stateful firewall."""
        host, address = self._host_with_ipv6(self.router())
        run_on(host, "ip -4 addr flush dev eth0")
        return replace(host, address=address)

    def _host_with_ipv6(self, router: Host) -> tuple[Host, str]:
        host, prefix = self.host(router), f"2a00:77:{next(self._last_octets)}:"
        run_on(self.backbone, f"ip route add {prefix}:/64 via {ipv6_address(router)}")
        run_on(router, f"ip addr add {prefix}:1/64 dev lan")
        run_on(host, f"ip addr add {prefix}:2/64 dev eth0; ip route add ::/0 via {prefix}:1")
        return host, f"{prefix}:2"

    def set_hosts(self, host: Host, addresses: Mapping[str, Sequence[str]]) -> Host:
        """Return the host with its own view of the DNS (see ip-netns(8)). A later call affects running programs too."""
        folder = Path("/etc/netns", host.name)
        folder.mkdir(parents=True, exist_ok=True)
        self.callback(shutil.rmtree, folder, ignore_errors=True)
        lines = [f"{address} {name}\n" for name in addresses for address in addresses[name]]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        # The fork server would enter the namespace without mounting the file, and does not recognize this prefix.
        return replace(host, prefix=("env", *host.prefix))

    def dht(self) -> tuple[dict[str, list[str]], Process]:
        """Run a private BitTorrent DHT. Return the names for `set_hosts`, and the process, which prints each packet."""
        host = self.host()
        ports = sorted({*(port for _, port in PUBLIC_NODES), *range(6882, 6890)})
        nodes = Process(dht_command(host.address, ports), self.folder / "dht.log", prefix=host.prefix)
        self.callback(nodes.kill)
        wait_until(lambda: "ready" in nodes.output(), 120, "the DHT nodes know each other", [nodes])
        return {name: [host.address] for name, _ in PUBLIC_NODES}, nodes

    def allow_only_tls(self, router: Host, server: Host) -> None:
        """Let a LAN reach only port 443 of a server, with connections that begin with a TLS ClientHello."""
        settings = self.folder / f"{router.name}.cfg"
        settings.write_text(_TLS_FIREWALL.format(server=server.address))
        firewall = Process(
            ["haproxy", "-db", "-f", str(settings)], settings.with_suffix(".log"), prefix=router.prefix
        )
        self.callback(firewall.kill)
        wait_until(lambda: bool(run_on(router, "ss -Hltn")), 30, "the firewall listens", [firewall])
        run_on(router, "nft add rule ip nat in iifname lan tcp dport 443 redirect to 8443")
        drop(router, "iifname lan")

    def start_proxy(self, router: Host) -> str:
        """Make a proxy with a password the only way out of a LAN, and only to port 443. Return its URL."""
        if not shutil.which("tinyproxy"):
            raise Unavailable("tinyproxy is not installed (Debian: tinyproxy-bin)")
        drop(router, "iifname lan")
        settings = self.folder / f"{router.name}.conf"
        settings.write_text("Port 3128\nConnectPort 443\nMaxClients 200\nBasicAuth office secret\n")
        proxy = Process(
            ["tinyproxy", "-d", "-c", str(settings)], settings.with_suffix(".log"), prefix=router.prefix
        )
        self.callback(proxy.kill)
        wait_until(lambda: bool(run_on(router, "ss -Hltn")), 30, "the proxy listens", [proxy])
        return f"http://office:secret@{self._subnets[router.name]}.1:3128"

    def _namespace(self) -> Host:
        name = f"ti{os.getpid()}n{next(_numbers)}"
        subprocess.run(["ip", "netns", "add", name], check=True)
        self.callback(subprocess.run, ["ip", "netns", "delete", name], check=False)
        host = Host(name, "", ("ip", "netns", "exec", name))
        run_on(host, "ip link set lo up; sysctl -qw net.ipv6.conf.default.accept_dad=0")
        return host

    def _add_lan(self, router: Host, subnet: str) -> None:
        self._subnets[router.name] = subnet
        # Without an address of its own, a bridge changes it whenever it gets a port.
        run_on(
            router,
            f"ip link add lan up address 02:00:00:00:00:01 type bridge; ip addr add {subnet}.1/24 dev lan",
        )
        run_on(router, "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")


def ipv6_address(public_host: Host) -> str:
    return f"2a00:77::{public_host.address.rpartition('.')[2]}"


def drop(router: Host, packets: str) -> None:
    """Stop forwarding the packets that match an nftables expression."""
    run_on(router, f"nft insert rule inet wall pass {packets} drop")


def forward_port(router: Host, port: int, *hosts: Host) -> None:
    """Forward a port of a router. With several hosts, the router is a round-robin load balancer."""
    targets = ", ".join(f"{number} : {host.address}" for number, host in enumerate(hosts))
    run_on(
        router,
        f"nft 'add rule ip nat in iifname eth0 tcp dport {port} dnat to numgen inc mod {len(hosts)} map {{ {targets} }}'",
    )


def limit_upload(host: Host, megabits_per_second: int) -> None:
    run_on(host, f"tc qdisc replace dev eth0 root tbf rate {megabits_per_second}mbit burst 128k latency 50ms")
