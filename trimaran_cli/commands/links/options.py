"""The options that say where guest links are served. `peer run` and `link` take them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from cyclopts import Group, Parameter

from peer.settings import GuestAddress
from trimaran.errors import usage_error
from trimaran.values import parse_host_port, parse_urls

_GROUP = Group("Guest links", sort_key=80)


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class GuestOptions:
    guests: Annotated[
        str, Parameter(group=_GROUP, metavar="HOST:PORT", help="Answer people with guest links here.")
    ] = ""
    guest_url: Annotated[
        str,
        Parameter(
            group=_GROUP, metavar="URL", help="How guest links begin, if not with this computer's address."
        ),
    ] = ""
    guest_cert: Annotated[
        str,
        Parameter(
            group=_GROUP,
            metavar="FILE",
            help="A certificate that browsers know, as PEM. It needs --guest-url.",
        ),
    ] = ""
    guest_key: Annotated[str, Parameter(group=_GROUP, metavar="FILE", help="The certificate's key.")] = ""

    @property
    def address(self) -> GuestAddress | None:
        """What the options say; None if none is given, so that the peer keeps what it had."""
        if not (self.guests or self.guest_url or self.guest_cert or self.guest_key):
            return None
        if self.guests:
            parse_host_port(self.guests, "--guests")
        if self.guest_cert and not self.guest_url.startswith("https://"):
            raise usage_error(
                "A certificate is for a name, and guest links must begin with it.",
                "Add the name, and the port of --guests: --guest-url https://files.example:7443",
            )
        if self.guest_key and not self.guest_cert:
            raise usage_error("--guest-key needs a certificate.", "Add it with --guest-cert FILE.")
        return GuestAddress(
            listen=self.guests,
            url=next(iter(parse_urls(self.guest_url)), ""),
            certificate=_absolute(self.guest_cert),
            key=_absolute(self.guest_key),
        )


NO_GUEST_OPTIONS = GuestOptions()


def _absolute(path: str) -> str:
    return str(Path(path).expanduser().absolute()) if path else ""
