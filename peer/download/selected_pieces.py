"""Which pieces of a folder have come from its group by selections, which leave no record.

`selection.py` notes them. `preparation.py` offers a folder that it finds on the disk if all of its pieces are noted.
All functions in this module block.
"""

from __future__ import annotations

from peer.bitfield import PieceSet
from peer.home.state_db import StateDatabase
from peer.swarm.swarm import SwarmKey


def selected_pieces(database: StateDatabase, key: SwarmKey) -> PieceSet:
    return int.from_bytes(database.setting(_setting(key)) or b"")


def note_selected_pieces(database: StateDatabase, key: SwarmKey, pieces: PieceSet) -> None:
    """Raises OSError."""
    pieces |= selected_pieces(database, key)
    database.put_setting(_setting(key), pieces.to_bytes((pieces.bit_length() + 7) // 8))


def _setting(key: SwarmKey) -> str:
    return "/".join(map(str, ("selected", *key)))
