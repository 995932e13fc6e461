"""The tracker of a home: a node in `HOME/tracker`.

`trimaran start` creates it as the first node of a cluster, for people who know no cluster yet. With a link from
`trimaran invite --tracker`, `trimaran join` creates it as a further node. `trimaran peer run` runs it in a child process
for as long as the peer runs.

The node has the machine's own address, not only the loopback address, so that other machines can use it. With
`--map-port` it also has an outside address: a port that the router forwards to it.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from cluster.api.durable_files import write_durably
from cluster.api.group_links import TrackerLink, hash_of
from cluster.api.network.ports import free_port
from cluster.api.types import NewAccount
from cluster.node.certificates.renewal import change_host
from cluster.node.config import NodeConfig, http_address, load_config, parse_config
from cluster.node.data_folder import ClusterIdentity
from cluster.node.errors import NodeError
from cluster.node.init import create_cluster, join_cluster
from cluster.node.local_cluster import RAFT_PORT_OFFSET, LocalCluster
from peer.errors import not_signed_in
from peer.home.home import user_of_home
from peer.home.kept_account import kept_account
from peer.home.settings_file import replace_trackers
from peer.router.port_mapping import PortMapping
from state_machine.commands import ClaimTracker
from trimaran.errors import ConflictError
from trimaran.hints import command_line
from trimaran.home import has_tracker, kept_ca, lock_holder, tracker_folder
from trimaran.settings import HomeOptions

log = logging.getLogger("trimaran.background")

FIRST_PORT = 7000
FOLDER_NOTE = "tracker-folder"
RESTART_SECONDS = 1.0
ORPHAN_SECONDS_MAX = 10.0
_NODE_ID = "n1"
_IPV4 = re.compile(r"[\d.]+")
# An address for documentation (RFC 5737), to which the route to unknown networks leads.
_FAR_AWAY = "192.0.2.1"


def note_folder(home: Path, data_dir: Path) -> None:
    """Note in the home where a node's data folder was created, for the operators' commands. Does nothing if the home cannot
    be written."""
    with suppress(OSError):
        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        (home / FOLDER_NOTE).write_text(f"{data_dir.absolute()}\n", encoding="utf-8")


def create_tracker(options: HomeOptions, port: int | None) -> HomeOptions:
    """Create the home's tracker. Returns the options with its addresses. Without `port`, takes the first free one.

    Raises `ConfigError`.
    """
    config = _new_node(options, _NODE_ID, own_address(), port)
    create_cluster([config])
    write_durably(kept_ca(options.home_folder), config.folder.ca.read_bytes())
    note_folder(options.home_folder, config.data_dir)
    return replace(options, trackers=",".join(_urls(config.http)))


async def join_as_tracker(
    options: HomeOptions, link: TrackerLink, account: NewAccount | None, port: int | None
) -> HomeOptions:
    """Create the home's tracker as a further node of the cluster, and register `account`. Returns the options with it.

    The cluster admits the node when it runs. Raises `ConfigError` and `TrackerError`; then it may be called again.
    """
    machine = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().partition(".")[0].lower()).strip("-")[:40]
    node_id = f"{machine or 'node'}-{hash_of(link.secret)[:4]}"  # two machines may have the same name
    config = _new_node(options, node_id, own_address(http_address(link.tracker).host), port)
    assert options.ca_file is not None, "the link's pin was compared with it"
    await join_cluster(
        config, inviter=link.tracker, ca_pem=options.ca_file.read_text(), secret=link.secret, account=account
    )
    note_folder(options.home_folder, config.data_dir)
    return replace(options, trackers=",".join(dict.fromkeys([*options.tracker_urls, *_urls(config.http)])))


def _new_node(options: HomeOptions, node_id: str, host: str, port: int | None) -> NodeConfig:
    free = free_port(port or FIRST_PORT, also_above=[RAFT_PORT_OFFSET])
    if port and port != free:  # before the home keeps it
        message = f"The port {port} or {port + RAFT_PORT_OFFSET} is in use, and a tracker needs both."
        raise ConflictError(message, code="cannot-listen", hint=f"Choose another one: --base-port {free}")
    port = free
    options.home_folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    flags = {
        "node_id": node_id,
        "http": f"{host}:{port}",
        "raft": f"{host}:{port + RAFT_PORT_OFFSET}",
        "http_listen": f"0.0.0.0:{port}",
        "raft_listen": f"0.0.0.0:{port + RAFT_PORT_OFFSET}",
    }
    return parse_config(tracker_folder(options.home_folder), flags=flags)


def _urls(http: str) -> list[str]:
    """The URLs of the home's own tracker. The loopback address also works while this machine has no network."""
    return list(dict.fromkeys([http, f"https://127.0.0.1:{http.rpartition(':')[2]}"]))


def outside_url(options: HomeOptions) -> str | None:
    """Return the URL at which the router forwards to the home's tracker; None if there is none."""
    names = load_config(tracker_folder(options.home_folder), environment={}).names
    hosts = [name for name in names if _IPV4.fullmatch(name)]
    return next((url for url in options.tracker_urls if http_address(url).host in hosts), None)


def _with_present_addresses(options: HomeOptions, outside: str) -> HomeOptions:
    """Give the home's tracker the addresses that it has now: a laptop gets other ones in each network. `outside` is the
    router's `HOST:PORT`, or "".

    Returns the options with these addresses, which are also saved. Call it while the tracker does not run.
    """
    config = load_config(tracker_folder(options.home_folder), environment={})
    host, before, now = own_address(), outside_url(options), f"https://{outside}" if outside else None
    if (http_address(config.http).host, before) == (host, now):
        return options
    names = config.names  # the last outside address stays in the certificate: the router may answer later
    if now:
        names = (*(name for name in names if not _IPV4.fullmatch(name)), http_address(now).host)
    own = _urls(change_host(config, host, names).http)
    if now:
        # Commands ask the first URL. Links name the first one that is not the loopback address.
        own = [own[-1], now, *own]
    others = [url for url in options.tracker_urls if url not in (config.http, before)]
    options = replace(options, trackers=",".join(dict.fromkeys([*own, *others])))
    replace_trackers(options)
    return options


def own_address(towards: str = _FAR_AWAY) -> str:
    """The address under which other machines of the network reach this one; the loopback address without a network."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((towards, 9))  # the kernel chooses the local address, and sends nothing
            return str(probe.getsockname()[0])
        except OSError:
            return "127.0.0.1"


def _write_claim(home: Path, config: NodeConfig, *, is_founder: bool) -> None:
    """Tell the tracker whose it is, which closes it to strangers. At the first start, the kept password is the invitation."""
    if config.folder.owner.exists():
        return
    user, invitation_hash = user_of_home(home), None
    if user is None and (account := kept_account(home)) is not None:
        user, invitation_hash = account.user, hash_of(account.password) if is_founder else None
    if user is None:
        raise not_signed_in()
    claim = ClaimTracker(config.node_id, user, is_founder, invitation_hash)
    write_durably(config.folder.owner, msgspec.json.encode(claim), mode=0o600)


async def _start(home: Path) -> LocalCluster:
    """Start the home's tracker. The only one of its cluster is then ready; others may need machines that are off."""
    config = load_config(tracker_folder(home), environment={})
    first_members = {member.node_id for member in ClusterIdentity.load(config.folder).members}
    noted = config.folder.trackers  # the URLs of the present members
    is_alone = first_members == {config.node_id} and (
        not noted.exists() or len(noted.read_text().split()) < 2
    )
    _write_claim(home, config, is_founder=first_members == {config.node_id})
    with suppress(TimeoutError):  # the tracker of a killed peer is still stopping
        async with asyncio.timeout(ORPHAN_SECONDS_MAX):
            while lock_holder(config.data_dir) is not None:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    cluster = LocalCluster([config])
    try:
        await cluster.start(with_quorum=is_alone)
    except BaseException:
        await cluster.stop()
        raise
    return cluster


@asynccontextmanager
async def running_tracker(
    options: HomeOptions, *, map_port: bool
) -> AsyncIterator[tuple[HomeOptions, OutsideAddress]]:
    """Run the home's tracker, if it has one, inside the `async with` block. Yields the options with its addresses, and
    its address outside."""
    home, outside = options.home_folder, OutsideAddress()
    if not has_tracker(home):
        yield options, outside
        return
    async with _forwarded_port(home, outside) if map_port else nullcontext():
        options = _with_present_addresses(options, outside.in_links)
        async with _kept_running(home):
            yield options, outside


@asynccontextmanager
async def tracker_for_sign_in(home: Path) -> AsyncIterator[None]:
    """Run the home's tracker inside the block, if it has one that does not run.

    Usually the peer runs it. But the peer needs a session, which only a tracker can give.
    """
    async with AsyncExitStack() as stack:
        if has_tracker(home) and lock_holder(home) is None:
            try:
                await stack.enter_async_context(_kept_running(home))
            except NodeError as error:  # it may have been started by hand, or other trackers may answer
                log.warning("the tracker of this home does not start: %s", error)
        yield


class OutsideAddress:
    """The `HOST:PORT` at which the router forwards to the home's tracker; "" if there is none."""

    def __init__(self) -> None:
        self.in_links = ""  # the address at the tracker's start, which its certificate names
        self._present: str | None = None  # None until the router was asked

    def update(self, address: str) -> None:
        before, self._present = self._present, address
        if before is None:
            self.in_links = address
        if address != before and (report := self.report()):
            log.warning("%s", report)

    def report(self) -> str:
        """Return why members in other networks cannot reach the tracker; "" if they can, or without `--map-port`."""
        if self._present == "":
            return "The router forwards no port to the tracker, so links work only in this network."
        if self._present in (None, self.in_links):
            return ""
        return (
            f"The tracker has the new outside address {self._present}. "
            f"Run `{command_line('stop')}` and `{command_line('start')}`, and send a new link to the members in other networks."
        )


@asynccontextmanager
async def _forwarded_port(home: Path, outside: OutsideAddress) -> AsyncIterator[None]:
    """Have the router forward a port to the home's tracker, and keep `outside` up to date."""
    port = load_config(tracker_folder(home), environment={}).http_listen.port
    mapping = PortMapping(port, outside.update, "the tracker")
    await mapping.renew()
    renewing = asyncio.create_task(mapping.keep_renewing())
    try:
        yield
    finally:
        renewing.cancel()
        await mapping.close()


@asynccontextmanager
async def _kept_running(home: Path) -> AsyncIterator[None]:
    """Run the home's tracker, and start it again when it dies."""
    cluster = await _start(home)

    async def keep_running() -> None:
        nonlocal cluster
        while True:
            await cluster.wait()
            log.warning("the tracker of this home has ended, and is started again")
            await cluster.stop()
            await asyncio.sleep(RESTART_SECONDS)
            try:
                cluster = await _start(home)
            except NodeError as error:
                log.warning("the tracker of this home does not start: %s", error)

    keeper = asyncio.create_task(keep_running())
    try:
        yield
    finally:
        keeper.cancel()
        await asyncio.gather(keeper, return_exceptions=True)
        await cluster.stop()
