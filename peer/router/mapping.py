"""The result and the errors that both port mapping protocols share."""

from __future__ import annotations

from typing import NamedTuple


class Mapping(NamedTuple):
    """The external address of a mapping, and its lease time."""

    host: str
    port: int
    seconds: int


class RejectedError(OSError):
    """The router speaks the protocol, but does not forward the port."""


class DeniedError(RejectedError):
    """The router says that its settings do not allow the mapping."""


class NoPublicAddressError(RejectedError):
    """The router has no public address. Behind carrier-grade NAT, miniupnpd reports none at all."""
