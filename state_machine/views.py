"""The types in which rules and queries describe the state to clients."""

from __future__ import annotations

from msgspec import Struct

from state_machine.fields import (
    KIND,
)
from state_machine.operations import Answer, Done


class LinksEndedAnswer(Done, frozen=True, kw_only=True):
    """`links_ended` counts the links to the group that could still be used, and cannot be used any more."""

    links_ended: int = 0


class CopyCount(Struct, frozen=True, kw_only=True):
    """The computers that have all of a version: `all` of them, those that are `online`, and keepers that hold it (`kept`)
    of those that should (`wanted`). It is `at_risk` unless two of them have been heard of within a day."""

    all: int
    online: int
    kept: int
    wanted: int
    at_risk: bool


class FileView(Struct, frozen=True, kw_only=True):
    """All versions of a file have one `file_id`, also after a rename. A file that is shared later has a higher id.
    `copies` are counted only with the query `copies=true`. `owner` shared the file first, and may rename and remove it. It is
    empty in events and duties."""

    group: str
    name: str
    kind: KIND
    size_bytes: int
    pieces: int
    piece_bytes: int
    manifest_id: str
    seeders: int
    leechers: int
    shared_by: str
    shared_at: str
    file_id: int = 0
    version: int = 0
    message: str = ""
    copies: CopyCount | None = None
    owner: str = ""


class FileAnswer(Answer, frozen=True, kw_only=True):
    """`guest_grant` is set when a file is read that the caller may give to guests. A guest link ends when it changes."""

    file: FileView
    guest_grant: str | None = None
