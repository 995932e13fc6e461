"""A tracker node: its parts put together, started in order, and stopped in order.

`run_node` is the body of `trimaran tracker run`. `python -m cluster.node.node DATA_DIR` runs a node as a child process
of `tracker local` (`local_cluster.py`). `process.py` handles the lock, signals, memory, log and service manager.

Stopping (SIGTERM, SIGINT) breaks no request. First another node becomes leader, while this one still answers. Then
event streams end, and their clients reconnect to another node. Then requests in work are finished, and last Raft stops.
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
from pathlib import Path

import orjson

from cluster.api import certificates
from cluster.api.certificate_authority import utc_now
from cluster.api.certificates import CertificateError
from cluster.api.durable_files import write_durably
from cluster.api.network.descriptors import raise_descriptor_limit
from cluster.api.tasks import cancel_and_wait
from cluster.consensus import AddressTakenError, Consensus, ConsensusStartError, MembershipError, NodeInfo
from cluster.http.server import LimitedSite, make_runner
from cluster.node.certificates import authority as tls
from cluster.node.certificates.renewal import CertificateRenewal, renew_if_due
from cluster.node.config import HostPort, NodeConfig, load_config, raft_settings, service_settings
from cluster.node.data_folder import ClusterIdentity, DataFolder, load_claim
from cluster.node.errors import ConfigError, NodeConflictError, NodeError
from cluster.node.join import NodeAdmission, NodeAuthority
from cluster.node.metrics import FolderMetrics
from cluster.node.moves import Moves, follows_its_computer
from cluster.node.operators import OperatorsCheck
from cluster.node.process import (
    EXIT_CONFLICT,
    LoopExceptionHandler,
    RunningNode,
    call_at_end_of_stdin,
    call_on_signals,
    configure_log,
    freeze_restored_state,
    lock_folder,
    notify_service_manager,
    rare_collections,
    use_small_tls_buffers,
)
from cluster.raft.node import open_node as open_raft_node
from cluster.service.authority import AuthorityError
from cluster.service.service import Service
from state_machine.machine import StateMachine

_log = logging.getLogger("cluster.app")

TRANSFER_SECONDS = 2.0
MOVE_SECONDS = 10.0
NOTE_SECONDS = 2.0
BACKLOG = 1024
DESCRIPTORS = 65_536  # each running peer takes two


def run_node(
    config: NodeConfig, ready: Callable[[RunningNode], None], *, stop_with_stdin: bool = False
) -> None:
    """Run a node until SIGTERM or SIGINT. Calls `ready` when it serves. Raises `NodeError`.

    With `stop_with_stdin` the node also stops when standard input ends: its parent may die without stopping it.
    """
    configure_log(config.log_level)
    use_small_tls_buffers()
    raise_descriptor_limit(DESCRIPTORS)
    with lock_folder(config.folder), rare_collections():
        asyncio.run(_run(config, ready, stop_with_stdin=stop_with_stdin))


async def _run(config: NodeConfig, ready: Callable[[RunningNode], None], *, stop_with_stdin: bool) -> None:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(LoopExceptionHandler())
    stopped: asyncio.Future[str] = loop.create_future()

    def stop(failure: str = "") -> None:
        if not stopped.done():
            stopped.set_result(failure)

    with call_on_signals(stop), call_at_end_of_stdin(stop) if stop_with_stdin else nullcontext():
        async with open_node(config, on_fatal=stop) as node:
            ready(node)
            notify_service_manager("READY=1")
            failure = await stopped
            notify_service_manager("STOPPING=1")
            _log.info("stopping: %s", failure or "asked to")
    if failure:
        raise NodeError(failure)


@asynccontextmanager
async def open_node(config: NodeConfig, on_fatal: Callable[[str], None]) -> AsyncIterator[RunningNode]:
    """Start a node, and stop it when the context ends. Raises `NodeError` when it cannot start."""
    folder = config.folder
    cluster = ClusterIdentity.load(folder)
    credentials = _Credentials.load(config)
    machine = StateMachine()
    consensus: Consensus = open_raft_node(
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
    )
    consensus.on_fatal(on_fatal)
    authority = None
    if not config.insecure:
        authority = NodeAuthority(
            folder,
            http=config.http,
            names=config.names,
            cluster_id=cluster.cluster_id,
            consensus=consensus,
        )
    service = Service(
        consensus, machine, service_settings(config, cluster.cluster_id), authority, claim=load_claim(folder)
    )
    service.metrics.register(FolderMetrics(folder))
    machine.subscribe(service.hub.publish, lambda: freeze_restored_state(service.hub.restored))
    runner = make_runner(service)
    listener = _listen(config.http_listen)
    try:
        await consensus.start()
    except AddressTakenError as error:
        listener.close()
        raise NodeConflictError(
            str(error), hint="Stop what uses that port, or give another with --raft-listen."
        ) from error
    except ConsensusStartError as error:
        listener.close()
        raise NodeError(str(error)) from error
    admitting = asyncio.create_task(NodeAdmission(folder, service).keep_admitting())
    noting = asyncio.create_task(_note_trackers(folder, consensus))
    checks: list[asyncio.Task[None]] = []
    moves: Moves | None = None
    try:
        write_durably(folder.has_run_marker, b"")
        gc.freeze()  # what was loaded stays, so collections need not look at it
        await service.start()
        await runner.setup()
        if authority is not None:
            service.ca_rotation = renewal = CertificateRenewal(
                config, credentials.contexts, authority.reload, clock_error=service.clock_error
            )
            operators = OperatorsCheck(folder, config.node_id, service)
            if follows_its_computer(config):
                moves = Moves(config, service, authority, renewal)
                await moves.look()
                config = moves.config
                checks.append(asyncio.create_task(moves.keep_following()))
            checks += [asyncio.create_task(each.keep_checking()) for each in (renewal, operators)]
        checks.append(asyncio.create_task(_propose_addresses(credentials.node, moves, consensus)))
        site = LimitedSite(runner, listener, credentials.https, service)
        await site.start()
        yield RunningNode(config.node_id, config.http, str(config.raft), os.getpid(), config.data_dir)
        await cancel_and_wait(*checks)
        admitting.cancel()
        await _transfer_leadership(consensus)
        await service.stop()
        await site.stop()
    finally:
        admitting.cancel()
        noting.cancel()
        await cancel_and_wait(*checks)
        listener.close()
        await service.stop()
        if runner.server is not None:
            await runner.cleanup()
        await consensus.stop()


async def _note_trackers(folder: DataFolder, consensus: Consensus) -> None:
    """Keep the URLs of all members in the data folder. An operator's command reads them when this node is down."""
    noted = b""
    while True:
        urls = "".join(f"{node.info.http}\n" for node in consensus.status().nodes).encode()
        if urls != noted:
            with suppress(OSError):  # a full disk: the next round tries again
                await asyncio.to_thread(write_durably, folder.trackers, urls)
                noted = urls
        await asyncio.sleep(NOTE_SECONDS)


async def _propose_addresses(node: NodeInfo, moves: Moves | None, consensus: Consensus) -> None:
    """Keep this node's addresses in the membership. It has others after a move, or after a copy of the node has run."""
    while True:
        if moves is not None:
            node = replace(node, http=moves.config.http, raft=str(moves.config.raft))
        status = consensus.status()
        listed = [each.info for each in status.nodes if each.info.node_id == node.node_id]
        if listed and listed != [node] and not status.runs_twice:
            _log.info("the cluster gets this node's new addresses: %s, %s", node.http, node.raft)
            with suppress(MembershipError):  # there is no leader yet, or another change is not finished
                await consensus.add_node(node, deadline_seconds=MOVE_SECONDS)
        await asyncio.sleep(NOTE_SECONDS)


async def _transfer_leadership(consensus: Consensus) -> None:
    """Let another node lead before this one closes anything, so that writes go on without a pause."""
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
            hint="Stop what uses that port, or give another with --http-listen.",
        ) from error


@dataclass(frozen=True, slots=True)
class _Credentials:
    """The node as others know it, and its TLS contexts, which are None with `--insecure`."""

    node: NodeInfo
    https: ssl.SSLContext | None
    raft_server: ssl.SSLContext | None
    raft_client: ssl.SSLContext | None

    @property
    def contexts(self) -> list[ssl.SSLContext]:
        return [c for c in (self.https, self.raft_server, self.raft_client) if c is not None]

    @classmethod
    def load(cls, config: NodeConfig) -> _Credentials:
        """Read the node's certificate and key. Raises `NodeError`."""
        folder = config.folder
        if config.insecure:
            return cls(NodeInfo(config.node_id, str(config.raft), config.http, ""), None, None, None)
        try:
            if not tls.names_hosts(certificates.load_certificate(folder.certificate), config.http_hosts):
                try:
                    renew_if_due(config, utc_now())
                except AuthorityError as error:
                    _log.warning("this node's certificate does not name its new address: %s", error)
            certificate = certificates.load_certificate(folder.certificate)
            certified_id = certificates.identity_of(certificate, certificates.NODE_URI)
            if certified_id != config.node_id:
                raise NodeError(f"{folder.certificate} is for node {certified_id}, not for {config.node_id}")
            if certificate.not_valid_after_utc <= utc_now():
                _log.warning(
                    "this node's certificate has expired; it is renewed if the CA's key is in the data folder"
                )
            fingerprint = certificates.key_fingerprint(certificate.public_key())
            files = folder.ca, folder.certificate, folder.key
            return cls(
                NodeInfo(config.node_id, str(config.raft), config.http, fingerprint),
                tls.https_context(*files),
                tls.raft_server_context(*files),
                tls.raft_client_context(*files),
            )
        except CertificateError as error:
            raise NodeError(str(error)) from error


# --- as a child process -------------------------------------------------------------------------


def _print_ready(node: RunningNode) -> None:
    sys.stdout.write(orjson.dumps(node.document()).decode() + "\n")
    sys.stdout.flush()


def main() -> int:
    """Run the node of the data folder that the command line names, until SIGTERM or the end of the parent process.

    Prints one line of JSON when the node serves.
    """
    try:
        run_node(load_config(Path(sys.argv[1]), environment=os.environ), _print_ready, stop_with_stdin=True)
    except (ConfigError, NodeError) as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_CONFLICT if isinstance(error, NodeConflictError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
