"""The peer discovery options for send links, which `send`, `get` and `cat` share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from cyclopts import Group, Parameter

from trimaran.reports import Discovery

_GROUP = Group("Peer discovery for send links", sort_key=70)


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class DiscoveryOptions:
    lan: Annotated[bool, Parameter(group=_GROUP, help="Also discover peers on the local network.")] = False
    dht: Annotated[
        bool, Parameter(group=_GROUP, help="Also discover peers through the public BitTorrent DHT.")
    ] = False
    dht_nodes: Annotated[
        str,
        Parameter(
            group=_GROUP,
            metavar="HOST:PORT,...",
            help="Bootstrap the DHT from these nodes instead of the default ones.",
        ),
    ] = ""

    @property
    def to_discovery(self) -> Discovery:
        return Discovery(
            lan=self.lan, dht=self.dht, dht_nodes=[node for node in self.dht_nodes.split(",") if node]
        )


NO_DISCOVERY_OPTIONS = DiscoveryOptions()
