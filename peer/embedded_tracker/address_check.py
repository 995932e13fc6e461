"""Finds the address at which a cluster can reach the tracker that this device is about to create.

The device listens on the new tracker's port, and asks the inviting node to connect to it. That changes nothing in the
cluster, and does not use up the invite. An inviter before release 1.2 also needs the Raft port.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem
from cluster.node.local_cluster import RAFT_PORT_OFFSET
from peer.embedded_tracker.node import NodeAddress, advertised_url, choose_port, external_url
from peer.router.port_mapping import PortMapping
from peer.settings import peer_addresses
from state_machine.cluster_version import CLUSTER_VERSION_1_2
from trimaran.errors import UnavailableError
from trimaran.hints import command_line
from trimaran.network.addresses import host_and_port, is_loopback, is_private, join_host_port
from trimaran.network.own_addresses import LOOPBACK, local_ip_addresses
from trimaran.settings import HomeOptions


class _Candidate(NamedTuple):
    url: str
    is_external: bool  # The address is advertised or a router's, rather than that of an interface.

    def addresses(self, ports: Sequence[int]) -> list[str]:
        """Return the external address of each local port. A router may have changed only the first."""
        host, http_port = host_and_port(self.url)
        return [join_host_port(host, port) for port in (http_port, *ports[1:])]


async def find_reachable_address(
    options: HomeOptions, inviter: TrackerClient, secret: str, port: int | None
) -> NodeAddress:
    """Return the external address if the inviter can connect to it, and otherwise that of this device's interface.

    `secret` is the tracker invite's, and `port` the requested one. Raises `UnavailableError` if neither address works,
    and `TrackerError` or `ConflictError` if the test cannot be made.
    """
    entries, port = options.entries(), choose_port(options, port)
    needs_raft_port = (await inviter.status()).cluster_version < CLUSTER_VERSION_1_2
    ports = [port, port + RAFT_PORT_OFFSET] if needs_raft_port else [port]
    inviter_host, _ = host_and_port(inviter.trackers[0])
    local_hosts = await asyncio.to_thread(local_ip_addresses, [inviter_host])
    candidates = [_Candidate(f"https://{next(iter(local_hosts), LOOPBACK)}:{port}", is_external=False)]
    mappings = [PortMapping(port) for port in ports] if entries["map_port"].parse() else []
    try:
        await asyncio.gather(*(mapping.renew() for mapping in mappings))
        advertised = advertised_url(peer_addresses(entries["advertise"].value), port)
        if url := external_url(advertised, mappings[0].address if mappings else ""):
            candidates.insert(0, _Candidate(url, is_external=True))
        addresses = [address for candidate in candidates for address in candidate.addresses(ports)]
        async with _answering(ports) as nonce:
            reached = await _ask_to_connect(inviter, secret, addresses, nonce)
        if reached is None:
            # A private inviter is in this network, whose router may have no hairpin NAT.
            is_nearby = is_private(inviter_host) and not is_loopback(inviter_host)
            working = candidates[-1:] if is_nearby else candidates
        else:
            working = [
                candidate for candidate in candidates if reached.issuperset(candidate.addresses(ports))
            ]
        if not working:
            failed = [address for address in candidates[0].addresses(ports) if address not in (reached or ())]
            raise _unreachable_error(candidates[0], failed, ports, mappings)
    except BaseException:
        await asyncio.gather(*(mapping.close() for mapping in mappings))
        raise
    # The mappings stay, and the new tracker renews those that it needs.
    return NodeAddress(port, working[0].url if working[0].is_external else "")


@asynccontextmanager
async def _answering(ports: Sequence[int]) -> AsyncIterator[str]:
    """Listen on ports, and send each client the nonce that this yields. Raises `OSError`."""
    nonce = secrets.token_hex(16)

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(nonce.encode())
        writer.close()

    async with AsyncExitStack() as servers:
        for port in ports:
            servers.callback((await asyncio.start_server(answer, "0.0.0.0", port)).close)  # noqa: S104
        yield nonce


async def _ask_to_connect(
    inviter: TrackerClient, secret: str, addresses: list[str], nonce: str
) -> set[str] | None:
    """Return the addresses at which the inviter has read the nonce, or None if it runs release 1.0."""
    try:
        return set((await inviter.send(t.CheckNodeAddresses(secret, addresses, nonce))).reached)
    except ApiProblem as error:
        if error.status != 404:
            raise
        return None


def _unreachable_error(
    best: _Candidate, failed: list[str], ports: Sequence[int], mappings: list[PortMapping]
) -> UnavailableError:
    named = f"port {' and port '.join(map(str, ports))}"
    if best.is_external or not is_private(host_and_port(best.url)[0]):
        remedy = f"Open {named} in the firewall, and in the router if this device is behind one."
    else:
        remedy = (
            f"That address is private. If the old tracker is in this network, open {named} in the firewall. "
            f"Otherwise forward that in the router, and name the public address or host name with `{command_line('config', 'advertise', 'HOST:7300')}`."
        )
        if not mappings:
            remedy = (
                f"{remedy} Or let the router do that, with `{command_line('config', 'map_port', 'true')}`."
            )
    router_problems = dict.fromkeys(mapping.report for mapping in mappings if not mapping.address)
    return UnavailableError(
        f"The old tracker cannot connect to this device at {' or '.join(failed)}. Nothing was changed, and the invite is still valid.",
        code="cluster-unavailable",
        hint=" ".join([*router_problems, remedy]),
    )
