"""The options that say where the peers of a file link look for each other. `send` and `get` take them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from cyclopts import Group, Parameter

from trimaran.reports import Meeting

_GROUP = Group("Without trackers", sort_key=70)


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class MeetingOptions:
    lan: Annotated[bool, Parameter(group=_GROUP, help="Also meet the other peers in the local network.")] = (
        False
    )
    dht: Annotated[
        bool, Parameter(group=_GROUP, help="Also meet them through the public BitTorrent DHT.")
    ] = False
    dht_nodes: Annotated[
        str,
        Parameter(
            group=_GROUP, metavar="HOST:PORT,...", help="Enter the DHT at these nodes, not at the usual ones."
        ),
    ] = ""

    @property
    def places(self) -> Meeting:
        return Meeting(
            lan=self.lan, dht=self.dht, dht_nodes=[each for each in self.dht_nodes.split(",") if each]
        )


NO_MEETING_OPTIONS = MeetingOptions()
