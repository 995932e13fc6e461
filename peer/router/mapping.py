"""The result that both port mapping protocols return."""

from __future__ import annotations

from typing import NamedTuple


class Mapping(NamedTuple):
    """The external address of a mapping, and its lease time."""

    host: str
    port: int
    seconds: int
