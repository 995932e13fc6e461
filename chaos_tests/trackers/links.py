"""The fault-injecting proxies of a cluster: one for each ordered pair of trackers, and one in front of each HTTP
API.
"""

from __future__ import annotations

from collections.abc import Sequence

from testkit.network.tcp_proxy import Direction, NetworkLink


class DirectedLink:
    """All traffic from one tracker to another, regardless of which of them opened the connection."""

    def __init__(self, directions: Sequence[Direction]) -> None:
        self._directions = directions

    def set(self, **faults: float) -> None:
        for direction in self._directions:
            direction.set(**faults)

    def heal(self) -> None:
        for direction in self._directions:
            direction.heal()

    @property
    def fault_hits(self) -> int:
        """How often a fault has affected this traffic."""
        return sum(direction.fault_hits for direction in self._directions)


class NetworkLinks:
    """The proxies of a cluster. `raft` is keyed by (dialling node, target node), and `users` by node id."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.raft: dict[tuple[str, str], NetworkLink] = {}
        self.users: dict[str, NetworkLink] = {}

    async def start(self, http: dict[str, tuple[str, int]], raft: dict[str, tuple[str, int]]) -> None:
        """Start proxies for these HTTP and Raft addresses, which are keyed by node id."""
        for node_id, address in http.items():
            self.users[node_id] = NetworkLink(f"users>{node_id}", address, self._seed)
            for other, other_address in raft.items():
                if other != node_id:
                    self.raft[node_id, other] = NetworkLink(f"{node_id}>{other}", other_address, self._seed)
        for link in self.all():
            await link.start()

    def all(self) -> list[NetworkLink]:
        return [*self.raft.values(), *self.users.values()]

    def directed_link(self, source: str, target: str) -> DirectedLink:
        return DirectedLink([self.raft[source, target].forward, self.raft[target, source].backward])

    def proxies_of(self, node_id: str) -> dict[str, str]:
        """Return the proxy address at which this tracker reaches each other tracker."""
        return {
            target: f"127.0.0.1:{link.port}"
            for (source, target), link in self.raft.items()
            if source == node_id
        }

    def heal(self) -> None:
        for link in self.all():
            link.heal()

    async def stop(self) -> None:
        for link in self.all():
            await link.stop()
