"""The options that say where peers without trackers look for each other. `send`, `get` and `group serve` take them."""

from __future__ import annotations

from dataclasses import dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated

from cyclopts import Group, Parameter

from peer.extras import install_command
from trimaran.errors import usage_error
from trimaran.output import Output
from trimaran.values import parse_host_port

if TYPE_CHECKING:
    from peer.trackerless.meeting import MeetingPlace

_GROUP = Group("Without trackers", sort_key=70)
_NO_ZEROCONF = "Looking in the local network needs zeroconf, which is not installed."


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

    def places(
        self, out: Output, *, lan_in_link: bool = False, dht_in_link: bool = False
    ) -> list[MeetingPlace]:
        """The meeting places that the options or a link name. Raises a usage error."""
        from peer.trackerless.dht import PUBLIC_NODES, Dht

        places: list[MeetingPlace] = []
        if (self.lan or lan_in_link) and find_spec("zeroconf") is not None:
            from peer.trackerless.lan import Lan

            places.append(Lan())
        elif self.lan:
            raise usage_error(_NO_ZEROCONF, f"Install it: {install_command('lan')}")
        elif lan_in_link:
            out.note(f"{_NO_ZEROCONF} Install it: {install_command('lan')}")
        if self.dht or dht_in_link:
            nodes = [parse_host_port(each, "--dht-nodes") for each in self.dht_nodes.split(",") if each]
            places.append(Dht(nodes or PUBLIC_NODES))
            out.note(
                "The peers meet in the DHT. Strangers there see this machine's address, but not the file."
            )
        return places


NO_MEETING_OPTIONS = MeetingOptions()
