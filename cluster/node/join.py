"""The certificate authority of a running node, and the admission of nodes that join.

`node.py` creates a `NodeAuthority` and gives it to the tracker service, which calls it through the interface in
`cluster/service/authority.py`. The authority certifies peers, and the nodes that redeem an invite.
`certificates/authority.py` signs, and `init.py` runs on the machine that joins.

A node becomes a member only once it runs: `NodeAdmission` waits until the node, proven by its key, answers at its Raft
address, and then adds it. So a mistyped address, or a machine that is never started, leaves nothing in the membership.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING

from cryptography.x509 import Certificate

from cluster.api import certificates
from cluster.api import types as t
from cluster.api.certificate_authority import PeerAuthority
from cluster.api.certificates import CertificateError, SSLInfo
from cluster.api.invite_links import pin_of
from cluster.consensus import Consensus, MembershipError, NodeInfo
from cluster.node.certificates import authority as tls
from cluster.node.config import certificate_hosts, host_port, http_url
from cluster.node.data_folder import DataFolder
from cluster.node.errors import ConfigError
from cluster.service.authority import AuthorityError, Operator
from cluster.service.problems import ProblemError
from state_machine.commands import RevokeInvite
from state_machine.invites import TrackerGrant

if TYPE_CHECKING:
    from cluster.service.service import Service

_log = logging.getLogger("trimaran.joining")

RETRY_SECONDS = 0.5
CONNECT_SECONDS = 2.0
ADD_SECONDS = 10.0  # then asked again: an answer may have been lost with a connection


class NodeAuthority:
    """The `cluster.service.authority.Authority` of a running node."""

    def __init__(
        self,
        folder: DataFolder,
        *,
        http: str,
        cluster_id: str,
        consensus: Consensus,
        names: Sequence[str] = (),
    ) -> None:
        self._folder = folder
        self._names = names
        self.http = http
        self._cluster_id = cluster_id
        self.consensus = consensus
        self._peer_authority: PeerAuthority | None = None
        self._peer_client_context: ssl.SSLContext | None = None
        self._ca_pem = folder.ca.read_text()
        self._authorities = self._read_authorities()

    def reload(self) -> None:
        """Read the certificates again, after they were renewed."""
        self._peer_client_context = None
        self._ca_pem = self._folder.ca.read_text()
        self._authorities = self._read_authorities()
        self._peer_authority = PeerAuthority.load(
            self._folder.peer_authority, self._folder.peer_authority_key
        )

    def ca_pem(self) -> str:
        return self._ca_pem

    def new_cas(self) -> list[str]:
        chain = self._authorities[1:-1]  # the last one is the cluster's first CA
        return [certificates.key_fingerprint(each.public_key()) for each in chain]

    def published_new_ca(self) -> str | None:
        key = certificates.key_fingerprint(self._authorities[0].public_key())
        return key if key in self.new_cas() else None

    def names(self) -> list[str]:
        return list(self._names)

    def operator_of(self, connection: SSLInfo) -> Operator | None:
        return tls.operator_of(connection, *self._authorities)

    def node_key_of(self, connection: SSLInfo) -> str | None:
        return tls.node_key_of(connection, *self._authorities)

    def _read_authorities(self) -> list[Certificate]:
        """Return the cluster's CA, and after a rotation the others in the chain of this node's certificate."""
        chain = certificates.certificates_in(self._folder.certificate.read_bytes())[1:]
        return [certificates.parse_certificate(self._ca_pem), *chain]

    async def certify_operator(self, csr_pem: str, name: str) -> tuple[str, str, int]:
        return await asyncio.to_thread(self._certify_operator, csr_pem, name)

    def _certify_operator(self, csr_pem: str, name: str) -> tuple[str, str, int]:
        authority = tls.load_cluster_authority(self._folder)
        try:
            pem = authority.issue_operator(csr_pem, name)
        except CertificateError as error:
            raise AuthorityError(str(error), field="csr_pem") from error
        certificate = certificates.parse_certificate(pem)
        key = certificates.key_fingerprint(certificate.public_key())
        return pem, key, round(certificate.not_valid_after_utc.timestamp() * 1000)

    def peer_client_context(self) -> ssl.SSLContext:
        if (context := self._peer_client_context) is None:
            files = self._folder.ca, self._folder.certificate, self._folder.key
            context = self._peer_client_context = certificates.peer_client_context(*files)
        return context

    async def certify_peer(self, peer_id: str, csr_pem: str) -> tuple[str, int]:
        if self._peer_authority is None:
            self.reload()
        assert self._peer_authority is not None
        try:
            issued = await asyncio.to_thread(self._peer_authority.certify, csr_pem, peer_id)
        except CertificateError as error:
            raise AuthorityError(str(error), field="csr_pem") from error
        return issued.pem, int(issued.expires_at.timestamp() * 1000)

    async def signing_pin(self) -> str:
        return pin_of((await asyncio.to_thread(tls.load_cluster_authority, self._folder)).pem)

    async def certify_node(self, body: t.JoinBody) -> t.JoinAnswer:
        members = [node.info for node in self.consensus.status().nodes]
        return await asyncio.to_thread(self._certify_node, body, members)

    def _certify_node(self, body: t.JoinBody, members: list[NodeInfo]) -> t.JoinAnswer:
        authority = tls.load_cluster_authority(self._folder)
        try:
            fingerprint = certificates.key_fingerprint(certificates.request_key(body.csr_pem))
            http = http_url(body.http, insecure=False, source="http")
            hosts = certificate_hosts(http, body.raft)
        except CertificateError as error:
            raise AuthorityError(str(error), field="csr_pem") from error
        except ConfigError as error:
            raise AuthorityError(str(error), field=error.field) from error
        if any(node.node_id == body.id and node.key_fingerprint != fingerprint for node in members):
            raise AuthorityError(f"the cluster already has a node {body.id} with another key", field="id")
        try:
            return t.JoinAnswer(
                cluster_id=self._cluster_id,
                ca_pem=authority.pem,
                ca_key_pem=authority.key_pem.decode(),
                certificate_pem=authority.issue_node(body.csr_pem, body.id, hosts),
                peer_ca_certificate_pem=authority.issue_peer_authority(body.peer_ca_csr_pem, body.id),
                members=[
                    t.AddNodeBody(id=n.node_id, raft=n.raft, http=n.http, key_fingerprint=n.key_fingerprint)
                    for n in members
                ],
            )
        except CertificateError as error:
            raise AuthorityError(str(error), field="peer_ca_csr_pem") from error


class NodeAdmission:
    """Adds the nodes that have used an invite to the membership, while this node is the leader."""

    def __init__(self, folder: DataFolder, service: Service) -> None:
        self._folder = folder
        self._service = service
        self._consensus = service.consensus

    async def keep_admitting(self) -> None:
        """Runs until it is cancelled."""
        while True:
            await asyncio.sleep(RETRY_SECONDS)
            try:
                if self._consensus.is_leader():
                    await self.admit()
            except (OSError, CertificateError, ProblemError) as error:
                _log.warning("invited nodes cannot be added now; this node tries again: %s", error)

    async def admit(self) -> None:
        """Add each invited node that answers. Its invite then ends, so that it cannot come back after a removal."""
        machine = self._service.machine
        for invite in list(machine.state.invites_of(TrackerGrant).values()):
            if (used := invite.grant.used_by) is None:
                continue
            node = NodeInfo(used.node_id, used.raft, used.http, used.key_fingerprint)
            if not await self._answers(node):
                continue
            # The invite may have been revoked while the node was called.
            if invite.secret_hash in machine.state.invites_of(TrackerGrant) and await self._add(node):
                await self._service.write_idempotent(RevokeInvite("tracker", invite.id))

    async def _add(self, node: NodeInfo) -> bool:
        """Whether the leader confirms that the node is a member. This node's own log may still be cut back."""
        try:
            await self._consensus.add_node(node, deadline_seconds=ADD_SECONDS)
        except MembershipError as error:
            _log.info("node %s is not in the membership yet: %s", node.node_id, error)
            return False
        _log.info("node %s at %s is now a member", node.node_id, node.raft)
        return True

    async def _answers(self, node: NodeInfo) -> bool:
        """Whether that node, and no other program, listens at its Raft address."""
        folder = self._folder
        context = await asyncio.to_thread(tls.raft_client_context, folder.ca, folder.certificate, folder.key)
        address = host_port(node.raft, field="raft", source="raft")
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                _, writer = await asyncio.open_connection(
                    address.host, address.port, ssl=context, server_hostname=""
                )
        except (OSError, TimeoutError):  # includes TLS errors
            return False
        certificate = certificates.certificate_of(writer.get_extra_info("ssl_object"))
        writer.transport.abort()
        return (
            certificate is not None
            and certificates.key_fingerprint(certificate.public_key()) == node.key_fingerprint
        )
