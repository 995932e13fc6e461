"""The typed settings of the daemon.

It applies new ones by restarting its engine, except for rate limits and additional trackers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal

from msgspec import field

from trimaran.errors import usage_error
from trimaran.hints import command_line
from trimaran.home import primary_home
from trimaran.network.addresses import host_and_port
from trimaran.reports import Limits
from trimaran.safe_logs import redact_secrets
from trimaran.settings import HomeOptions
from trimaran.structs import FrozenStruct
from trimaran.values import parse_urls

ANY_ADDRESS: Final = "[::]:0"  # All IPv4 and IPv6 addresses, and a port that the kernel chooses.

# Piece compression. "auto" compresses while the network is the bottleneck.
Compress = Literal["auto", "always", "never"]


class PublicLinkAddress(FrozenStruct):
    """Where public links are served. Saved in the home by field name, so a new field needs a default."""

    listen: str = ""  # HOST:PORT. If empty, all addresses and a free port, which is then reused.
    url: str = ""  # The base URL of each link. If empty, this device's own address.
    certificate: str = ""  # The path of a PEM file. If empty, links use plain HTTP.
    key: str = ""  # The path of the private key. If empty, the certificate's file contains it.


class Timings(FrozenStruct):
    """The daemon's intervals and timeouts that tests change. Users cannot configure them."""

    debounce_seconds: float = 0.2  # File system events within this time cause one scan.
    settle_seconds: float = 2.0  # A synced file is published when it has not changed for this long.
    first_scan_wait_seconds: float = 10.0  # After this, a starting daemon scans on in the background.
    rescan_seconds: float = 60.0  # Between the periodic checks that find what no event has reported.
    rescan_pause_factor: float = 150.0  # Those scans also pause this many times as long as they ran.
    absorb_seconds: float = 3600.0  # Small and deleted files stay whole in the trash at least this long.
    peer_retry_seconds: float = 1.0  # Before the known peers are asked for a manifest again.
    certify_seconds: float = 60.0  # Between requests for a new certificate.
    flush_seconds: float = 2.0  # Between fsyncs of an unfinished download.
    piece_read_seconds: float = 2.0  # An upload then sends the part of a piece that it has read.
    stall_seconds: float = 2.0  # A download without progress and without a source then frees its slot.
    turn_seconds: float = 60.0  # A slow download then frees its slot, and continues beside the next one.
    unavailable_seconds: float = 3.0  # A download then places the files that are complete.
    conflict_seconds: float = 6.0  # An edit then stops waiting for the group's file that it conflicts with.
    superseded_seconds: float = 5.0  # A mirror's download or a stalled `get` then yields to a newer version.
    give_up_seconds: float = 60.0  # A `get` or a read fails after this long without progress and peers.
    link_wait_seconds: float = 15.0  # How long `link create` waits for a recent change to be published.
    restore_wait_seconds: float = 5.0  # How long `restore` waits for a device to offer the content.
    hook_retry_seconds: float = 5.0  # Before the first retry of a failed `--exec` command.
    status_report_seconds: float = 10.0  # The longest delay of a status report to the trackers.
    join_seconds: float = 0.5  # A download of one piece then connects to its swarm.
    peer_lookup_seconds: float = 1.0  # Between two requests for the peers of one download.
    shutdown_report_seconds: float = 2.0  # How long a stopping daemon waits to report faulty peers.
    tracker_check_seconds: float = 1.0  # Between checks of expiring tokens and of the trackers' health.
    tracker_probe_seconds: float = 3.0  # A command then works offline. It outlasts the servers' elections.
    admission_seconds: float = 120.0  # An offered tracker that the others do not admit is then deleted.
    notice_seconds: float = 5.0  # Between the checks for anything that needs a desktop notification.
    stuck_seconds: float = 600.0  # A folder that cannot sync for this long causes a notification.
    watchdog_seconds: float = 5.0  # Between the samples that find stalled tasks.
    disk_probe_seconds: float = 3.0  # A status report then says that a folder's disk does not respond.
    exit_seconds: float = (
        15.0  # A daemon then exits without finishing its shutdown. `stop` kills it after 20.
    )


DEFAULT_TIMINGS = Timings()  # Chaos tests replace it in the daemons that they start.


class PeerSettings(FrozenStruct):
    home: Path
    trackers: tuple[str, ...]  # URLs
    ca: Path | None = None  # The certificate of the cluster's CA.
    is_send_link: bool = False  # The home is the temporary one of a send link, whose peers have no accounts.
    listen: str = ANY_ADDRESS
    advertise: tuple[str, ...] = ()  # The URLs that this peer announces before those of its interfaces.
    up_bytes_per_second: int = 0  # For both rates, 0 means unlimited.
    down_bytes_per_second: int = 0
    history_bytes: int | None = None  # The history store's budget. None is the default, and 0 is unlimited.
    cache_root: Path | None = None  # The version cache, if it is not in the home.
    memory_bytes: int = 128 << 20
    compress: Compress = "auto"
    map_port: bool = False  # Whether to ask the router for a port mapping.
    lan_discovery: bool = True
    dht_discovery: bool = True
    public_links: PublicLinkAddress = PublicLinkAddress()
    downloads_max: int = 8  # The download slots that commands, sync and replicas each have.
    timings: Timings = field(default_factory=lambda: DEFAULT_TIMINGS)

    @property
    def limits(self) -> Limits:
        return Limits(
            up_bytes_per_second=self.up_bytes_per_second, down_bytes_per_second=self.down_bytes_per_second
        )


def peer_settings(options: HomeOptions) -> PeerSettings:
    """Parse the options of a home that belongs to a cluster. Raises `UsageError`, also if no tracker is configured."""
    trackers = options.tracker_urls
    if not trackers:
        raise usage_error(
            "No tracker is configured.",
            f"To use an invite, run `{command_line('join')}`. For an existing cluster, pass --trackers URL,URL,URL once (or set TRIMARAN_TRACKERS). To create a cluster: {command_line('start')}",
        )
    for url in trackers:
        if url.startswith("http:"):
            raise usage_error(f"{redact_secrets(url)} is not encrypted.", "Use https.")
    entries = options.entries()
    values = {key: entry.parse() for key, entry in entries.items()}
    return PeerSettings(
        home=options.home_folder,
        trackers=trackers,
        ca=options.ca_file,
        listen=values["listen"] or ANY_ADDRESS,
        advertise=peer_addresses(entries["advertise"].value),
        up_bytes_per_second=values["limit_upload"],
        down_bytes_per_second=values["limit_download"],
        history_bytes=values["history_size"],
        cache_root=Path(values["cache_dir"]) if values["cache_dir"] else None,
        compress=values["compress"],
        map_port=values["map_port"],
        lan_discovery=values["lan_discovery"],
        dht_discovery=values["dht_discovery"],
        public_links=PublicLinkAddress(
            listen=values["link_listen"],
            url=next(iter(values["link_url"]), ""),
            certificate=values["link_cert"],
            key=values["link_key"],
        ),
    )


def peer_addresses(text: str) -> tuple[str, ...]:
    """Parse the setting `advertise`. Raises `UsageError` for a URL to which other peers would not connect."""
    urls = parse_urls(text)
    for url in urls:
        try:
            host_and_port(url)
        except ValueError:
            raise usage_error(
                f"Other peers cannot use the address {redact_secrets(url)}.",
                "Write it like https://host:7300.",
            ) from None
    return urls


def notifications_enabled(options: HomeOptions) -> bool:
    """Read the setting `notifications`, which the primary home has for all its clusters. Blocks. Raises `UsageError`."""
    primary = HomeOptions(home=primary_home(options.home_folder).as_posix(), overrides=options.overrides)
    return bool(primary.entries()["notifications"].parse())
