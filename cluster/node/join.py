"""The cluster's side of a node join, and a running node's certificate authority.

A join has two steps. First the new node redeems an invite and gets its certificates. Later, `NodeAdmission`
adds the node to the Raft membership, but only once the node responds at its Raft address with the right key.
A node in a home may accept no connections, so it is enough that it has dialled any member with that key.
A mistyped address or a node that never starts therefore leaves nothing in the membership.

`NodeAuthority` signs whatever it is given: its callers must authorize the request first.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from cryptography.x509 import Certificate

from cluster.api import certificates, signatures
from cluster.api import types as t
from cluster.api.certificate_authority import PeerAuthority
from cluster.api.certificates import CertificateError, SSLInfo
from cluster.api.invite_links import ca_pin_from_pem
from cluster.consensus import Consensus, MembershipError, NodeInfo
from cluster.node.certificates import authority as tls
from cluster.node.config import certificate_hosts, host_port, http_url
from cluster.node.data_folder import DataFolder
from cluster.node.errors import ConfigError
from cluster.service.authority import AuthorityError, Operator
from cluster.service.periodic_tasks import sleep_coalesced
from cluster.service.problems import ProblemError
from state_machine.commands import RevokeInvite
from state_machine.schema.invites import InvitedNode, TrackerGrant
from trimaran.hints import command_line
from trimaran.system.durable_files import write_durably

if TYPE_CHECKING:
    from cluster.service.service import Service

_log = logging.getLogger("trimaran.joining")

RETRY_SECONDS = 0.5
CONNECT_SECONDS = 2.0
ADD_SECONDS = 10.0  # The change is retried after this time, in case the response was lost.


class NodeAuthority:
    """Implements `Authority` with the keys in the node's data folder.

    The root CA's key is read from disk for each use. Everything else is cached, so call `reload` after a
    certificate file has changed. `names` are this node's additional host names. The
    `certify_*` methods raise `AuthorityError`.
    """

    def __init__(
        self,
        folder: DataFolder,
        *,
        cluster_id: str,
        consensus: Consensus,
        names: Sequence[str] = (),
    ) -> None:
        self._folder = folder
        self.names = list(names)
        self._cluster_id = cluster_id
        self.consensus = consensus
        # The keys that sign tokens rotate weekly, so a backup may lack them. The TLS key survives renewals.
        self._tls_key = certificates.load_key(folder.key)
        self.position_key = hmac.digest(certificates.key_pem(self._tls_key), b"trimaran position", "sha256")
        self.handover = ""  # `AddressMonitor` keeps this up to date.
        self.reload()

    def reload(self) -> None:
        """Reload the certificates after a renewal or a CA rotation."""
        self._peer_authority: PeerAuthority | None = None
        self._peer_client_context: ssl.SSLContext | None = None
        self.ca_pem = self._folder.ca.read_text()
        self._authorities = self._read_authorities()
        self.withdrawal_key = b""
        with suppress(AuthorityError):
            ca_key = tls.load_cluster_authority(self._folder).key_pem
            self.withdrawal_key = hmac.digest(ca_key, b"trimaran withdrawal", "sha256")

    def sign(self, purpose: signatures.Purpose, statement: str) -> str:
        return signatures.sign(self._tls_key, purpose, statement)

    def hand_over(self, key_fingerprint: str) -> str:
        write_durably(self._folder.successor_file, key_fingerprint.encode())
        return self.sign("handover", key_fingerprint)

    def own_keys(self) -> list[str]:
        """Return the fingerprint of this node's key, and that of the node from which it has taken over."""
        own = certificates.key_fingerprint(self._tls_key.public_key())
        predecessor = signatures.signer_of(self.handover, "handover", own)
        return [own, predecessor] if predecessor else [own]

    def new_cas(self) -> list[str]:
        """Return the key fingerprint of each CA that a rotation has created, newest first.

        A node that lacks a CA which the replicated state records has missed a rotation.
        """
        rotated = self._authorities[1:-1]  # See `_read_authorities` for the first and last entries.
        return [certificates.key_fingerprint(ca.public_key()) for ca in rotated]

    def published_new_ca(self) -> str | None:
        """Return the key fingerprint of the CA in `ca.pem`, or None if that is the cluster's first CA."""
        key = certificates.key_fingerprint(self._authorities[0].public_key())
        return key if key in self.new_cas() else None

    def identify_client(self, connection: SSLInfo | None, prefix: str) -> Operator | None:
        return tls.identify_client(connection, prefix, self._authorities)

    def _read_authorities(self) -> list[Certificate]:
        """Return the CAs whose operator and node certificates this node accepts.

        Entry 0 is the published CA, which clients trust (`ca.pem`). Before the first rotation, it is the only
        entry. Afterwards, this node's certificate chain follows: one certificate for each rotation, newest
        first, and finally the cluster's first CA. The published CA's key then appears twice.
        """
        chain = certificates.parse_certificates(self._folder.certificate.read_bytes())[1:]
        return [certificates.parse_certificate(self.ca_pem), *chain]

    def certify_operator(self, csr_pem: str, name: str) -> tuple[str, str, int]:
        authority = tls.load_cluster_authority(self._folder)
        try:
            pem = authority.issue_operator(csr_pem, name)
        except CertificateError as error:
            raise AuthorityError(str(error), field="csr_pem") from error
        certificate = certificates.parse_certificate(pem)
        key = certificates.key_fingerprint(certificate.public_key())
        return pem, key, round(certificate.not_valid_after_utc.timestamp() * 1000)

    def peer_client_context(self) -> ssl.SSLContext:
        context = self._peer_client_context
        if context is None:
            files = self._folder.ca, self._folder.certificate, self._folder.key
            context = certificates.peer_client_context(*files)
            self._peer_client_context = context
        return context

    async def certify_peer(self, peer_id: str, csr_pem: str) -> str:
        if self._peer_authority is None:
            self._peer_authority = PeerAuthority.load(
                self._folder.peer_authority, self._folder.peer_authority_key
            )
        try:
            return await asyncio.to_thread(self._peer_authority.certify, csr_pem, peer_id)
        except CertificateError as error:
            raise AuthorityError(str(error), field="csr_pem") from error

    async def signing_pin(self) -> str:
        """Return the key hash of the CA that this node signs with, which may not be published yet."""
        return ca_pin_from_pem((await asyncio.to_thread(tls.load_cluster_authority, self._folder)).pem)

    async def certify_node(self, body: t.JoinBody) -> t.JoinNodeResponse:
        """Return a joining node's certificates and the CA's private key. The caller must check the invite first."""
        members = [node.info for node in self.consensus.status().nodes]
        return await asyncio.to_thread(self._certify_node, body, members)

    def _certify_node(self, body: t.JoinBody, members: list[NodeInfo]) -> t.JoinNodeResponse:
        authority = tls.load_cluster_authority(self._folder)
        try:
            fingerprint = certificates.key_fingerprint(certificates.verify_csr(body.csr_pem))
            http = http_url(body.http, source="http")
            hosts = certificate_hosts(http, body.raft)
        except CertificateError as error:
            raise AuthorityError(str(error), field="csr_pem") from error
        except ConfigError as error:
            raise AuthorityError(str(error), field=error.field) from error
        if any(node.node_id == body.id and node.key_fingerprint != fingerprint for node in members):
            raise AuthorityError(
                f"the cluster already has a node {body.id} with another key",
                field="id",
                hint=f"If that node has lost its data, remove it first: {command_line('cluster remove', body.id)}",
            )
        try:
            return t.JoinNodeResponse(
                cluster_id=self._cluster_id,
                ca_pem=authority.pem,
                ca_key_pem=authority.key_pem.decode(),
                certificate_pem=authority.issue_node(body.csr_pem, body.id, hosts),
                peer_ca_certificate_pem=authority.issue_peer_authority(body.peer_ca_csr_pem, body.id),
                members=msgspec.convert(members, list[InvitedNode], from_attributes=True),
            )
        except CertificateError as error:
            raise AuthorityError(str(error), field="peer_ca_csr_pem") from error


class NodeAdmission:
    """Adds nodes that have redeemed an invite to the Raft membership."""

    def __init__(self, service: Service, raft_tls: ssl.SSLContext) -> None:
        self._service = service
        self._raft_tls = raft_tls  # The context of outgoing Raft connections.
        self._consensus = service.consensus
        # The keys of the invited nodes that have dialled since the last round.
        self._callers: set[str] = set()
        self._unreachable: set[str] = set()  # The keys of the invited nodes that have been logged as such.

    def on_unknown_node(self, fingerprint: str) -> None:
        """Note that a node in a home has dialled this one, and has been rejected."""
        invites = self._service.state.invites_in_scope(TrackerGrant).values()
        if any(
            invite.grant.used_by and invite.grant.used_by.key_fingerprint == fingerprint for invite in invites
        ):
            self._callers.add(fingerprint)

    async def run_admission_loop(self) -> None:
        """Poll for nodes to admit until cancelled."""
        while True:
            await sleep_coalesced(RETRY_SECONDS)
            try:
                if self._consensus.is_leader() or self._callers:
                    await self.admit()
            except (OSError, ProblemError) as error:
                _log.warning("cannot add invited nodes, will retry: %s", error)

    async def admit(self) -> None:
        """Add each invited node that responds, then revoke its invite so that it cannot rejoin after a
        removal.
        """
        machine = self._service.machine
        callers, self._callers = self._callers, set()
        for invite in list(machine.state.invites_in_scope(TrackerGrant).values()):
            if (used := invite.grant.used_by) is None:
                continue
            node = NodeInfo(used.node_id, used.raft, used.http, used.key_fingerprint)
            members = [member.info for member in self._consensus.status().nodes]
            listed = [member for member in members if member.key_fingerprint == node.key_fingerprint]
            if listed:
                node = listed[0]  # An earlier round has added it, and it may have moved since.
            elif node.key_fingerprint in callers:
                await self._service.barrier()  # A follower may not know yet that the invite was revoked.
            elif not self._consensus.is_leader() or not await self._is_listening(node):
                continue
            if invite.secret_hash not in machine.state.invites_in_scope(TrackerGrant):
                continue  # The invite was revoked during the connection attempt.
            if await self._add(node):
                await self._service.write_idempotent(RevokeInvite("tracker", invite.id))

    async def _add(self, node: NodeInfo) -> bool:
        """Add the node, and return whether the leader confirmed the change.

        The local membership is not enough, because uncommitted entries in this node's log may be truncated.
        """
        try:
            await self._consensus.add_node(node, deadline_seconds=ADD_SECONDS)
        except MembershipError as error:
            _log.info("node %s is not in the membership yet: %s", node.node_id, error)
            return False
        _log.info("node %s at %s is now a member", node.node_id, node.raft)
        return True

    async def _is_listening(self, node: NodeInfo) -> bool:
        """Return whether a TLS server with the node's key is listening at the node's Raft address."""
        address = host_port(node.raft, field="raft", source="raft")
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                _, writer = await asyncio.open_connection(
                    address.host, address.port, ssl=self._raft_tls, server_hostname=""
                )
        except OSError, TimeoutError:  # OSError includes TLS errors.
            if node.key_fingerprint not in self._unreachable:
                self._unreachable.add(node.key_fingerprint)
                _log.info("waiting for the invited node %s to answer at %s", node.node_id, node.raft)
            return False
        certificate = certificates.remote_certificate(writer.get_extra_info("ssl_object"))
        writer.transport.abort()
        return (
            certificate is not None
            and certificates.key_fingerprint(certificate.public_key()) == node.key_fingerprint
        )
