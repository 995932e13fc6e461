"""The peer discovery options for send links, which `send`, `get` and `cat` share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from cyclopts import Group, Parameter

from trimaran.reports import Discovery


@Parameter(name="*", group=Group("Peer discovery for send links", sort_key=70))
@dataclass(frozen=True, kw_only=True)
class DiscoveryOptions:
    """The options from which a command builds its `Discovery`.

    Args:
        lan: Also discover peers on the local network.
        dht: Also discover peers through the public BitTorrent DHT.
        dht_nodes: Bootstrap the DHT from these nodes instead of the default ones.
    """

    lan: bool = False
    dht: bool = False
    dht_nodes: Annotated[str, Parameter(metavar="HOST:PORT,...")] = ""

    @property
    def to_discovery(self) -> Discovery:
        return Discovery(
            lan=self.lan, dht=self.dht, dht_nodes=[node for node in self.dht_nodes.split(",") if node]
        )


NO_DISCOVERY_OPTIONS = DiscoveryOptions()
