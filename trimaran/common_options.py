"""The options that every command takes, and the settings of a peer that follow from them.

Every command has a parameter `common` of the type `CommonOptions`.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Group, Parameter

from state_machine.hints import command_line

from .errors import usage_error
from .values import parse_host_port, parse_rate, parse_urls

if TYPE_CHECKING:
    from peer.api import PeerSettings

NO_HOME = Path("/dev/null/no-home")  # cannot be created; trackers and their operators need no home
_GROUP = Group("Common options", sort_key=90)


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class CommonOptions:
    home: Annotated[
        str, Parameter(group=_GROUP, help="The folder of this peer. Each home is a peer of its own.")
    ] = ""
    trackers: Annotated[
        str,
        Parameter(group=_GROUP, metavar="URL,URL", help="Addresses of the cluster's nodes; one is enough."),
    ] = ""
    ca: Annotated[
        str, Parameter(group=_GROUP, metavar="FILE", help="The certificate of the cluster's CA.")
    ] = ""
    insecure: Annotated[
        bool, Parameter(group=_GROUP, negative="", help="Use plain HTTP, without certificates.")
    ] = False
    config: Annotated[str, Parameter(group=_GROUP, metavar="FILE", help="A TOML file with settings.")] = ""
    json: Annotated[
        bool, Parameter(group=_GROUP, negative="", help="Print JSON on stdout, and nothing else there.")
    ] = False
    quiet: Annotated[
        bool,
        Parameter(name=["--quiet", "-q"], group=_GROUP, negative="", help="Print no progress and no notes."),
    ] = False

    @property
    def home_folder(self) -> Path:
        return home_folder(self.home)

    @property
    def tracker_urls(self) -> tuple[str, ...]:
        return parse_urls(self.trackers, insecure=self.insecure)

    @property
    def ca_file(self) -> Path | None:
        """The named CA, else the one that the home keeps. None without certificates, or for an authority of the system."""
        if self.ca:
            return Path(self.ca).expanduser().absolute()
        kept = kept_ca(self.home_folder)
        return kept if kept.exists() and not self.insecure else None

    def cluster_environment(self) -> dict[str, str]:
        """Environment variables that make another `trimaran` process use the same cluster."""
        variables = {"TRIMARAN_TRACKERS": ",".join(self.tracker_urls), "TRIMARAN_CA": str(self.ca_file or "")}
        return variables | ({"TRIMARAN_INSECURE": "1"} if self.insecure else {})


DEFAULTS = CommonOptions()


def kept_ca(home: Path) -> Path:
    """The home's copy of the certificate of the cluster's CA, so that nobody has to keep the original."""
    return home / "ca.pem"


def home_folder(home: str) -> Path:
    """The folder that `--home` names, or the user's data folder of this platform."""
    if home:
        return Path(home).expanduser().absolute()
    from platformdirs import user_data_path

    try:
        return user_data_path("trimaran", appauthor=False)
    except RuntimeError:  # no $HOME, as in containers
        return NO_HOME


def login_name() -> str:
    """The user's name on this machine, which commands propose as a name."""
    from getpass import getuser

    try:
        return getuser()
    except (KeyError, OSError):  # the system knows only a number
        return "user"


def peer_settings(
    common: CommonOptions,
    *,
    listen: str = "",
    advertise: str = "",
    up: str = "",
    down: str = "",
    algorithm: str = "",
) -> PeerSettings:
    """The settings of a peer, from a command's options. An empty option leaves the peer's default."""
    from peer.api import PeerSettings

    trackers = common.tracker_urls
    if not trackers:
        raise usage_error(
            "No tracker is known.",
            f"If you were sent a link, use `{command_line('join')}`. If you know a cluster, name its nodes once with "
            f"--trackers URL,URL,URL (or TRIMARAN_TRACKERS). To begin your own: {command_line('start')}",
        )
    plain = [url for url in trackers if url.startswith("http:")]
    if plain and not common.insecure:
        raise usage_error(f"{plain[0]} is not encrypted.", "Use https, or allow plain HTTP with --insecure.")
    given: dict[str, Any] = {}
    if listen:
        parse_host_port(listen, "--listen")
        given["listen"] = listen
    if algorithm:
        if algorithm not in ("sha256", "blake3"):
            raise usage_error(
                f"“{algorithm}” is not a hash algorithm for pieces.", "Choose sha256 or blake3."
            )
        given["algorithm"] = algorithm
    if advertise:
        given["advertise"] = _peer_addresses(advertise, insecure=common.insecure)
    if up:
        given["up_bytes_per_second"] = parse_rate(up)
    if down:
        given["down_bytes_per_second"] = parse_rate(down)
    return PeerSettings(
        home=common.home_folder, trackers=trackers, ca=common.ca_file, insecure=common.insecure, **given
    )


def _peer_addresses(text: str, *, insecure: bool) -> tuple[str, ...]:
    """The URLs of `--advertise`. Other peers connect to no other form."""
    from cluster.api.network.addresses import host_and_port

    urls = parse_urls(text, insecure=insecure)
    for url in urls:
        try:
            host_and_port(url, is_encrypted=not insecure)
        except ValueError:
            scheme = "http" if insecure else "https"
            raise usage_error(
                f"Other peers cannot use the address {url}.", f"Write it like {scheme}://host:7300."
            ) from None
    return urls
