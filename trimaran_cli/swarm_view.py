"""Draws the live view of a download on a terminal.

Import this module lazily, because Rich is slow to load and scripts need none of it.
"""

from __future__ import annotations

from collections import Counter

from rich.console import Group
from rich.table import Table
from rich.text import Text

from trimaran.formatting import format_count, format_rate, printable
from trimaran.reports import PieceState, SwarmSnapshot
from trimaran_cli.output import peer_label

MAP_COLUMNS = 64
RARITIES_MAX = 4
# The states differ in more than colour, so that they remain distinct with NO_COLOR.
_STYLES: dict[str, str] = {
    PieceState.VERIFIED: "reverse cyan",
    PieceState.REQUESTED: "bold underline black on bright_yellow",
    PieceState.MISSING: "",
}
_UNAVAILABLE_STYLE = "bold red"


def swarm_view(swarm: SwarmSnapshot) -> Group:
    """Return the piece map with its legend, the progress by rarity, and one row for each peer."""
    cells = Text(overflow="fold")
    for index, (state, copies) in enumerate(zip(swarm.states, swarm.copies, strict=True)):
        if index and index % MAP_COLUMNS == 0:
            cells.append("\n")
        is_unavailable = copies == "0" and state == PieceState.MISSING
        cells.append(copies, _UNAVAILABLE_STYLE if is_unavailable else _STYLES[state])
    legend = Text()
    for piece_state in PieceState:
        legend.append(piece_state.name.lower(), _STYLES[piece_state]).append(" ")
    sample = f"{len(swarm.states)} of " if len(swarm.states) < swarm.pieces else ""
    legend.append(f" {sample}{format_count(swarm.pieces, 'piece')}; digit = copies on peers", "dim")
    more = [Text(f"and {format_count(swarm.omitted_peers, 'other peer')}")] if swarm.omitted_peers else []
    return Group(cells, legend, _progress_by_rarity(swarm), _peer_table(swarm), *more)


def _progress_by_rarity(swarm: SwarmSnapshot) -> Text:
    """Return the verified fraction of the rarest pieces. Under rarest-first, the leftmost one leads."""
    totals = Counter(swarm.copies)
    verified = Counter(
        copies
        for state, copies in zip(swarm.states, swarm.copies, strict=True)
        if state == PieceState.VERIFIED
    )
    fractions = (
        f"{copies} {'copy' if copies == '1' else 'copies'} {100 * verified[copies] // total}%"
        for copies, total in sorted(totals.items())[:RARITIES_MAX]
    )
    return Text(f"Verified, rarest first: {', '.join(fractions)}")


def _peer_table(swarm: SwarmSnapshot) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold", show_header=bool(swarm.peers))
    table.add_column("PEER", no_wrap=True, max_width=24)
    table.add_column("PATH", no_wrap=True, min_width=8)
    for head, width in (("HAS", 4), ("RATE", 12), ("PIECES SENT", 0), ("IN FLIGHT", 0)):
        table.add_column(head, justify="right", no_wrap=True, min_width=width)
    for peer in swarm.peers:
        table.add_row(
            Text(printable(peer_label(peer))),
            peer.path or "-",
            f"{100 * peer.available_pieces // max(1, swarm.pieces)}%" if peer.is_connected else "-",
            format_rate(peer.rate_bytes_per_second) if peer.is_connected else "disconnected",
            str(peer.pieces),
            str(peer.requests),
            style="" if peer.is_connected else "dim",
        )
    return table
