"""The settings of a peer: those with which its session opens, and those that it saves in the home."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal, TypeAlias

from msgspec import Struct, field

from cluster.api.network.addresses import host_and_port
from trimaran.errors import usage_error
from trimaran.hints import command_line
from trimaran.reports import Limits
from trimaran.settings import HomeOptions
from trimaran.values import parse_urls

ANY_ADDRESS: Final = "0.0.0.0:0"

Compress: TypeAlias = Literal["auto", "always", "never"]  # pieces; "auto": while the link is the limit


class FollowOptions(Struct, frozen=True, kw_only=True):
    """Which files of a followed group arrive by themselves. Patterns are those of `.gitignore`; 0 is unlimited.

    Saved in the home: fields keep their names, and new ones need a default."""

    only: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    max_size_bytes: int = 0  # of a file
    room_bytes: int = 0  # for all files of the group, with their trash
    from_now: bool = False  # only what is shared after the command
    command: str = ""  # for the shell, after each version
    mirror: bool = False  # the group's version wins, and local changes go to the trash


class GuestAddress(Struct, frozen=True, kw_only=True):
    """Where guest links are served. Saved in the home: fields keep their names, and new ones need a default."""

    listen: str = ""  # HOST:PORT; "": all addresses, and any port, which then stays the same
    url: str = ""  # the first part of each link; "": this machine's own address
    certificate: str = ""  # path of a PEM file; "": without encryption
    key: str = ""


class Timings(Struct, frozen=True, kw_only=True):
    """The daemon's intervals and timeouts that tests change. Users cannot configure them."""

    debounce_seconds: float = 0.2  # Changes to a synced group within this time are handled together.
    settle_seconds: float = 10.0  # A watched file is published when it has not changed for this long.
    rescan_seconds: float = 60.0  # Between the periodic checks that find what no event has reported.
    peer_retry_seconds: float = 1.0  # Before the known peers are asked for a manifest again.
    reachability_check_seconds: float = 2.0  # Between checks of whether this device's addresses have changed.
    reachability_retry_seconds: float = 60.0  # After a tracker could not connect to this device.
    certify_seconds: float = 60.0  # Between requests for a new certificate and session.
    conflict_recheck_seconds: float = 20.0  # Between checks of whether the user has resolved a conflict.
    flush_seconds: float = 2.0  # Between fsyncs of an unfinished download.
    stall_seconds: float = 2.0  # A download without progress and without a source then frees its slot.
    turn_seconds: float = 10.0  # A slow download then lets the queued ones go first.
    unavailable_seconds: float = 3.0  # A download then finishes the files whose content is available.
    superseded_seconds: float = 5.0  # A stalled download then switches to a newer version.
    give_up_seconds: float = 60.0  # A `get` or a read fails after this long without progress and peers.
    hook_retry_seconds: float = 5.0  # Before the first retry of a failed `--exec` command.
    status_report_seconds: float = 10.0  # The longest delay of a status report to the trackers.
    revert_wait_seconds: float = 10.0  # How long a revert waits for a watched directory to go back.
    peer_lookup_seconds: float = 1.0  # Between two requests for the peers of one download.
    shutdown_report_seconds: float = 2.0  # How long a stopping daemon waits to report faulty peers.
    sign_in_retry_seconds: float = 60.0  # Between two automatic sign-ins.
    tracker_check_seconds: float = 1.0  # Between checks of expiring tokens and of the trackers' health.
    tracker_probe_seconds: float = 3.0  # A command then works offline. It must outlast an election.


DEFAULT_TIMINGS = Timings()  # Chaos tests replace it in the daemons that they start.


class PeerSettings(Struct, frozen=True, kw_only=True):
    """The settings with which a session is opened."""

    home: Path
    trackers: tuple[str, ...]  # URLs
    ca: Path | None = None
    insecure: bool = False
    listen: str = ANY_ADDRESS
    # URLs under which other peers reach this one. Empty: the local addresses from which this machine reaches the
    # trackers.
    advertise: tuple[str, ...] = ()
    up_bytes_per_second: int = 0
    down_bytes_per_second: int = 0
    memory_bytes: int = 128 << 20
    compress: Compress = "auto"
    map_port: bool = False  # ask the router to forward a port to this peer
    guests: GuestAddress = GuestAddress()
    downloads_max: int = 8  # that run at once, not counting stalled ones
    timings: Timings = field(default_factory=lambda: DEFAULT_TIMINGS)

    @property
    def limits(self) -> Limits:
        return Limits(
            up_bytes_per_second=self.up_bytes_per_second, down_bytes_per_second=self.down_bytes_per_second
        )


def peer_settings(options: HomeOptions) -> PeerSettings:
    """Return the typed settings of a home that belongs to a cluster. Raises `UsageError`, also if no tracker is known."""
    trackers = options.tracker_urls
    if not trackers:
        raise usage_error(
            "No tracker is known.",
            f"If you were sent a link, use `{command_line('join')}`. If you know a cluster, name its nodes once with "
            f"--trackers URL,URL,URL (or TRIMARAN_TRACKERS). To begin your own: {command_line('start')}",
        )
    plain = [url for url in trackers if url.startswith("http:")]
    if plain and not options.insecure:
        raise usage_error(f"{plain[0]} is not encrypted.", "Use https, or allow plain HTTP with --insecure.")
    entries = options.entries()
    values = {key: entry.parse() for key, entry in entries.items()}
    return PeerSettings(
        home=options.home_folder,
        trackers=trackers,
        ca=options.ca_file,
        insecure=options.insecure,
        listen=values["listen"] or ANY_ADDRESS,
        advertise=peer_addresses(entries["advertise"].value, insecure=options.insecure),
        up_bytes_per_second=values["limit_upload"],
        down_bytes_per_second=values["limit_download"],
        compress=values["compress"],
        map_port=values["map_port"],
        guests=GuestAddress(
            listen=values["link_listen"],
            url=next(iter(values["link_url"]), ""),
            certificate=values["link_cert"],
            key=values["link_key"],
        ),
    )


def peer_addresses(text: str, *, insecure: bool) -> tuple[str, ...]:
    """Parse the setting `advertise`. Raises `UsageError` for a URL to which other peers would not connect."""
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
