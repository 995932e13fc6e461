"""Types that the results of many methods share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from msgspec import Struct

Role = Literal["owner", "admin", "member", "reader"]


Kind = Literal["file", "folder"]


OnNote = Callable[[str], None]  # gets a sentence for people


class Done(Struct, frozen=True, kw_only=True):
    # Of the trackers' state; None if the change concerns only this peer, and none answers.
    revision: int | None


class InvitesRevoked(Done, frozen=True, kw_only=True):
    invites_revoked: int


class Computer(Struct, frozen=True, kw_only=True):
    peer_id: str
    user: str
    computer: str  # its name
    machine: str  # an id that all peers on one computer share
    off_since: str | None
