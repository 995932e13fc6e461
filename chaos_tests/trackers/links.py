"""The links of a tracker cluster: a proxy before each connection between trackers, and from users to each tracker."""

from __future__ import annotations

from collections.abc import Sequence

from testkit.tcp_proxy import Direction, NetworkLink


class Way:
    """All bytes from one tracker to another, whichever of the two opened the connection."""

    def __init__(self, directions: Sequence[Direction]) -> None:
        self._directions = directions

    def set(self, **faults: float) -> None:
        for direction in self._directions:
            direction.set(**faults)

    def heal(self) -> None:
        for direction in self._directions:
            direction.heal()

    @property
    def bitten(self) -> int:
        """The number of bytes that a fault held, lost or changed."""
        return sum(direction.bitten for direction in self._directions)


class NetworkLinks:
    """The proxies of a cluster. `raft` has one for each ordered pair of trackers, `users` one for each tracker."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.raft: dict[tuple[str, str], NetworkLink] = {}
        self.users: dict[str, NetworkLink] = {}

    async def start(self, http: dict[str, tuple[str, int]], raft: dict[str, tuple[str, int]]) -> None:
        """Start the proxies before these addresses, by node id."""
        for node_id, address in http.items():
            self.users[node_id] = NetworkLink(f"users>{node_id}", address, self._seed)
            for other, other_address in raft.items():
                if other != node_id:
                    self.raft[node_id, other] = NetworkLink(f"{node_id}>{other}", other_address, self._seed)
        for link in self.all():
            await link.start()

    def all(self) -> list[NetworkLink]:
        return [*self.raft.values(), *self.users.values()]

    def way(self, source: str, target: str) -> Way:
        return Way([self.raft[source, target].forward, self.raft[target, source].backward])

    def proxies_of(self, node_id: str) -> dict[str, str]:
        """The address at which this tracker reaches each other one."""
        return {b: f"127.0.0.1:{link.port}" for (a, b), link in self.raft.items() if a == node_id}

    def heal(self) -> None:
        for link in self.all():
            link.heal()

    async def stop(self) -> None:
        for link in self.all():
            await link.stop()
