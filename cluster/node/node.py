"""Assembles a tracker node from Raft, the state machine, the service and the HTTP server, and runs it.

`run_node` implements `trimaran tracker run`. `LocalCluster` runs this module as a child process, with `python
-m cluster.node.node DATA_DIR`.

Shutdown on SIGTERM or SIGINT is graceful. The node first transfers leadership while it still serves requests.
It then closes the event streams, so that their clients reconnect to another node, finishes the requests in
flight, and finally stops Raft.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import orjson

from cluster.api import certificates
from cluster.api.certificate_authority import utc_now
from cluster.api.certificates import CertificateError
from cluster.consensus import (
    AddressTakenError,
    Consensus,
    ConsensusStartError,
    MembershipError,
    NodeInfo,
    Role,
)
from cluster.http.server import CLOSE_SECONDS, TrackerServer
from cluster.node import dht_discovery
from cluster.node.certificates import authority as tls
from cluster.node.certificates.renewal import CertificateRenewal, renew_if_due
from cluster.node.config import HostPort, NodeConfig, load_config, raft_settings, service_settings
from cluster.node.data_folder import ClusterIdentity, DataFolder, load_tracker_owner, migrate
from cluster.node.dht_discovery import DhtAnnouncer, maintain_discovery_secret
from cluster.node.errors import ConfigError, NodeConflictError, NodeError, StorageError
from cluster.node.join import NodeAdmission, NodeAuthority
from cluster.node.lan_discovery import LanDiscovery
from cluster.node.links import HomeLinks
from cluster.node.metrics import FolderMetrics
from cluster.node.operators import OperatorsCheck
from cluster.node.process import (
    EXIT_CONFLICT,
    EXIT_STORAGE,
    RunningNode,
    configure_log,
    freeze_restored_state,
    lock_folder,
    raised_gc_thresholds,
)
from cluster.node.recovery.old_cluster import watch_old_cluster
from cluster.node.roaming import AddressMonitor, is_roaming
from cluster.raft.node import open_node as open_raft_node
from cluster.service.authority import AuthorityError
from cluster.service.periodic_tasks import PeriodicTasks, sleep_coalesced
from cluster.service.service import Service
from state_machine.commands import SetPolicy
from state_machine.machine import StateMachine
from trimaran.errors import TrimaranError
from trimaran.network import event_loop
from trimaran.network.addresses import is_local_url
from trimaran.network.tls_buffers import use_small_tls_buffers
from trimaran.system.autostart import notify_service_manager
from trimaran.system.durable_files import write_durably
from trimaran.system.processes import call_at_end_of_stdin, call_on_stop_request
from trimaran.system.resource_limits import raise_descriptor_limit
from trimaran.tasks import cancel_and_wait

_log = logging.getLogger("cluster.app")

TRANSFER_SECONDS = 2.0  # The deadline for the leadership transfer at shutdown.
MOVE_SECONDS = 10.0  # The deadline for a membership change that updates this node's addresses.
MEMBERSHIP_POLL_SECONDS = 2.0
BACKLOG = 1024
FIRST_WRITE_SECONDS_MAX = 30.0
DESCRIPTORS = 65_536  # Each connected peer uses three file descriptors.


def run_node(
    config: NodeConfig, ready: Callable[[RunningNode], None], *, stop_with_stdin: bool = False
) -> None:
    """Run a node until SIGTERM or SIGINT, and call `ready` once it serves. Raises `NodeError`.

    With `stop_with_stdin`, the node also stops when standard input closes, in case its parent process is
    killed.
    """
    configure_log(config.log_level)
    use_small_tls_buffers()
    raise_descriptor_limit(DESCRIPTORS)
    with lock_folder(config.folder), raised_gc_thresholds():
        migrate(config.folder)
        event_loop.run(_run(config, ready, stop_with_stdin=stop_with_stdin))


async def _run(config: NodeConfig, ready: Callable[[RunningNode], None], *, stop_with_stdin: bool) -> None:
    stopped: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    # An empty `failure` is a requested shutdown. The first call wins.
    def stop(failure: str = "") -> None:
        if not stopped.done():
            stopped.set_result(failure)

    loop = asyncio.get_running_loop()
    with (
        call_on_stop_request(loop, stop),
        call_at_end_of_stdin(loop, stop) if stop_with_stdin else nullcontext(),
    ):
        async with open_node(config, on_fatal=stop) as node:
            ready(node)
            notify_service_manager("READY=1")
            failure = await stopped
            notify_service_manager("STOPPING=1")
            _log.info("stopping: %s", failure or "shutdown requested")
    if failure:
        raise (StorageError if config.folder.has_conflict() else NodeError)(failure)


@asynccontextmanager
async def open_node(config: NodeConfig, on_fatal: Callable[[str], None]) -> AsyncIterator[RunningNode]:
    """Run a node for the duration of the context. Raises `NodeError` if the node cannot start.

    `on_fatal` is called with a message if Raft hits an unrecoverable error.
    """
    folder = config.folder
    cluster = ClusterIdentity.load(folder)
    credentials = _Credentials.load(config)
    machine = StateMachine()
    links = HomeLinks(config, credentials.node.key_fingerprint)
    consensus = open_raft_node(
        raft_settings(
            config,
            cluster.cluster_id,
            credentials.node,
            tuple(cluster.members),
            may_create=not folder.has_run_marker.exists(),
        ),
        machine,
        data_dir=folder.raft,
        listen=(config.raft_listen.host, config.raft_listen.port),
        server_tls=credentials.raft_server,
        client_tls=credentials.raft_client,
        hooks=links,
    )
    consensus.on_fatal(on_fatal)
    authority = NodeAuthority(
        folder,
        names=config.names,
        cluster_id=cluster.cluster_id,
        consensus=consensus,
    )
    service = Service(
        consensus,
        machine,
        service_settings(config, cluster.cluster_id),
        authority,
        claim=load_tracker_owner(folder),
        links=links,
    )
    admission = NodeAdmission(service, credentials.raft_client)
    links.consensus, links.service, links.on_unknown_node = consensus, service, admission.on_unknown_node
    service.metrics.registry.register(FolderMetrics(folder))
    # The hub sends each change to the event streams. When a snapshot replaces the state, it closes them, and
    # the new state is excluded from garbage collection. Subscribe before Raft starts to apply entries.
    machine.subscribe(
        on_change=service.hub.publish,
        on_restore=lambda: freeze_restored_state(service.on_snapshot_restored),
    )
    server = TrackerServer(service)
    listener = _listen(config.http_listen)
    try:
        await consensus.start()
    except AddressTakenError as error:
        listener.close()
        raise NodeConflictError(
            str(error),
            hint="Check that this host has the address and that the port is free, or use --raft-listen.",
        ) from error
    except ConsensusStartError as error:
        listener.close()
        raise StorageError(str(error)) from error
    # `admission_task` adds invited nodes to the membership. Only `members_task` keeps running during the
    # leadership transfer at shutdown. Put new tasks into `background_tasks` or `periodic_tasks`.
    admission_task = asyncio.create_task(admission.run_admission_loop())
    members_task = asyncio.create_task(_save_members(folder, consensus))
    background_tasks: list[asyncio.Task[None]] = []
    periodic_tasks = PeriodicTasks()
    moves: AddressMonitor | None = None
    try:
        # From now on, a missing Raft log is an error. A node that restarted empty could vote twice in a term,
        # or forget entries that it has acknowledged.
        write_durably(folder.has_run_marker, b"")
        gc.freeze()  # Exclude the long-lived objects loaded at start-up from garbage collection.
        await service.start()
        await _close_registration(folder, service)
        contexts = credentials.https, credentials.raft_server, credentials.raft_client
        service.ca_rotation = renewal = CertificateRenewal(
            config, contexts, authority.reload, clock_error=service.clock_error
        )
        # This check registers the data folder's operator, and warns about expiring operator certificates.
        operators = OperatorsCheck(folder, config.node_id, service)
        if is_roaming(config):  # An embedded tracker that follows the IP addresses of its device.
            moves = AddressMonitor(config, service, authority, renewal, links)
            await moves.refresh_addresses()
            config = moves.config
            background_tasks.append(asyncio.create_task(moves.monitor_addresses()))
            if folder.lan_discovery_marker.exists():
                discovery = LanDiscovery(config, consensus, authority.own_keys, lambda: service.addresses)
                background_tasks.append(asyncio.create_task(discovery.run()))
            if folder.dht_discovery_marker.exists():
                periodic_tasks.add("DHT", DhtAnnouncer(folder, service).poll, dht_discovery.POLL_SECONDS)
        background_tasks += [asyncio.create_task(check.run()) for check in (renewal, operators)]
        background_tasks.append(asyncio.create_task(watch_old_cluster(folder, service)))
        links.add_rounds(periodic_tasks)
        periodic_tasks.add(
            "discovery secret", partial(maintain_discovery_secret, service), MEMBERSHIP_POLL_SECONDS
        )
        background_tasks.append(asyncio.create_task(_propose_addresses(credentials.node, moves, service)))
        server.tls = credentials.https
        server.accept_from(listener)
        yield RunningNode(config.node_id, config.http, str(config.raft), os.getpid(), str(config.data_dir))
        if links.is_in_home and consensus.status().role is Role.REMOVED:
            write_durably(folder.removed_marker, b"")
        # The graceful shutdown, which an exception skips. Stop proposing membership changes before the
        # transfer.
        await cancel_and_wait(*background_tasks)
        await periodic_tasks.stop()
        admission_task.cancel()
        await _transfer_leadership(consensus)
        await service.stop()
    finally:
        # This runs after a failed start and also after the graceful shutdown, so each step must be safe both
        # for a component that never started and for one that has already stopped.
        admission_task.cancel()
        members_task.cancel()
        await cancel_and_wait(*background_tasks)
        await periodic_tasks.stop()
        await server.stop_listening()
        listener.close()
        await service.stop()
        await server.close_connections(CLOSE_SECONDS)
        await consensus.stop()


async def _close_registration(folder: DataFolder, service: Service) -> None:
    """Close the registration of a new cluster before its only node serves. Raises `NodeError`."""
    if not folder.invite_only_marker.exists():
        return
    try:
        async with asyncio.timeout(FIRST_WRITE_SECONDS_MAX):
            while not await service.try_write(SetPolicy("invitation")):  # noqa: ASYNC110 - until it is elected
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise NodeError(f"the new cluster cannot write to its log in {folder.raft}") from None
    folder.invite_only_marker.unlink()


async def _save_members(folder: DataFolder, consensus: Consensus) -> None:
    """Keep the members in the data folder, where commands find them while this node is down or its log is damaged."""
    saved = None
    while True:
        members = [node.info for node in consensus.status().nodes]
        if members != saved:
            with suppress(OSError):  # If the disk is full, the next poll retries.
                await asyncio.to_thread(folder.save_members, members)
                saved = members
        await sleep_coalesced(MEMBERSHIP_POLL_SECONDS)


async def _propose_addresses(node: NodeInfo, moves: AddressMonitor | None, service: Service) -> None:
    """Propose a membership change whenever the membership lists outdated addresses for this node.

    That happens after the node's address changes, or after a clone of the node has run elsewhere. `moves` has
    the current addresses, and is None for a node whose addresses are fixed.

    Anyone can read the membership, so a node that moves does not put a new public address there, once the other nodes
    learn it from `HomeLinks`.
    """
    consensus = service.consensus
    while True:
        if moves is not None:
            node = replace(node, http=moves.config.http, raft=str(moves.config.raft))
        status = consensus.status()
        listed = [member.info for member in status.nodes if member.info.node_id == node.node_id]
        is_hidden = moves is not None and service.has_home_timers and not is_local_url(node.http)
        # `listed` is empty until the node is admitted. Two running clones would keep undoing each other's
        # change. For a node that is already a member, `add_node` updates the addresses.
        if listed and listed != [node] and not status.has_clone and not is_hidden:
            _log.info("updating this node's addresses in the membership: %s, %s", node.http, node.raft)
            with suppress(MembershipError):  # There is no leader, or another change is in progress.
                await consensus.add_node(node, deadline_seconds=MOVE_SECONDS)
        await sleep_coalesced(MEMBERSHIP_POLL_SECONDS)


async def _transfer_leadership(consensus: Consensus) -> None:
    """Hand leadership to another node before shutdown, so that writes do not wait for an election timeout."""
    if consensus.is_leader() and len(consensus.status().nodes) > 1:
        try:
            await consensus.transfer_leadership(None, deadline_seconds=TRANSFER_SECONDS)
        except MembershipError as error:
            _log.info("leadership was not handed over: %s", str(error))


def _listen(address: HostPort) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        return socket.create_server(
            (address.host, address.port),
            family=family,
            backlog=BACKLOG,
            dualstack_ipv6=address.host == "::" and socket.has_dualstack_ipv6(),
        )
    except OSError as error:
        raise NodeConflictError(
            f"cannot listen for users on {address}: {error.strerror or error}",
            hint="Check that this host has the address and that the port is free, or use --http-listen.",
        ) from error


@dataclass(frozen=True, slots=True)
class _Credentials:
    node: NodeInfo
    https: ssl.SSLContext
    raft_server: ssl.SSLContext
    raft_client: ssl.SSLContext

    @classmethod
    def load(cls, config: NodeConfig) -> _Credentials:
        """Read the node's certificate and key. Raises `NodeError`.

        If the certificate lacks one of the configured hosts, it is first reissued and saved, if possible.
        """
        folder = config.folder
        try:
            if not tls.covers_hosts(certificates.load_certificate(folder.certificate), config.http_hosts):
                try:
                    renew_if_due(config, utc_now())
                except AuthorityError as error:
                    _log.warning("this node's certificate does not name its new address: %s", error)
            certificate = certificates.load_certificate(folder.certificate)
            certified_id = certificates.identity_in_certificate(certificate, certificates.NODE_URI)
            if certified_id != config.node_id:
                raise NodeError(f"{folder.certificate} is for node {certified_id}, not for {config.node_id}")
            if certificate.not_valid_after_utc <= utc_now():
                _log.warning(
                    "this node's certificate has expired; it is renewed if the CA's key is in the data folder"
                )
            fingerprint = certificates.key_fingerprint(certificate.public_key())
            files = folder.ca, folder.certificate, folder.key
            return cls(
                config.node_info(fingerprint),
                tls.https_context(*files),
                certificates.mutual_context(ssl.PROTOCOL_TLS_SERVER, *files),
                certificates.mutual_context(ssl.PROTOCOL_TLS_CLIENT, *files),
            )
        except CertificateError as error:
            raise NodeError(str(error)) from error


def _print_ready(node: RunningNode) -> None:
    sys.stdout.write(orjson.dumps(node).decode() + "\n")
    sys.stdout.flush()


def main() -> int:
    """Run the node whose data folder is `sys.argv[1]`, until SIGTERM or until the parent process exits.

    Prints one line of JSON once the node serves. Returns the exit code.
    """
    try:
        run_node(load_config(Path(sys.argv[1]), environment=os.environ), _print_ready, stop_with_stdin=True)
    except (ConfigError, NodeError, TrimaranError) as error:
        sys.stderr.write(f"{error}\n")
        if isinstance(error, StorageError):
            return EXIT_STORAGE
        return EXIT_CONFLICT if isinstance(error, NodeConflictError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
