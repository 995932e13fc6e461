"""Automatic renewal of a node's certificates, and the node's part in a CA rotation.

After two thirds of a certificate's lifetime, a node that has the CA key issues itself a new certificate for
the same key, so its identity and membership do not change. Running TLS contexts are reloaded, and use the new
certificate for new connections. A node without the CA key logs a warning once a day instead.

`trimaran cluster rotate-ca` drives a rotation in three steps: `next_ca` on one node, `use_ca` on every node,
and then `use_ca` with `publish` on every node. The old CA cross-signs the new one, so clients accept both in
between. Publishing replaces `ca.pem`, which clients copy.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from cluster.api import certificates
from cluster.api.certificate_authority import utc_now
from cluster.api.certificates import CertificateError
from cluster.node.certificates import authority as tls
from cluster.node.config import NodeConfig
from cluster.service.authority import AuthorityError
from cluster.service.periodic_tasks import sleep_coalesced
from trimaran.system.durable_files import write_durably

_log = logging.getLogger("trimaran.renewal")

CHECK_SECONDS = 3600.0
CLOCK_POLL_SECONDS = 5.0
WARN_SECONDS = 86_400.0


def renew_if_due(config: NodeConfig, now: datetime) -> bool:
    """Renew the certificates that expire soon or lack one of the node's hosts. Blocks.

    Return whether any was renewed. Raises `AuthorityError` if the node does not have the CA key.
    """
    folder = config.folder
    certificate = certificates.load_certificate(folder.certificate)
    node_due = tls.renewal_due(certificate, now) or not tls.covers_hosts(certificate, config.http_hosts)
    peers_due = tls.renewal_due(certificates.load_certificate(folder.peer_authority), now)
    if not node_due and not peers_due:
        return False
    authority = tls.load_cluster_authority(folder)
    if node_due:
        issue_node_certificate(config, authority, now)
    if peers_due:
        issue_peer_authority(config, authority, now)
    return True


def issue_peer_authority(config: NodeConfig, authority: tls.ClusterAuthority, now: datetime) -> None:
    folder = config.folder
    request = certificates.make_csr(certificates.load_key(folder.peer_authority_key), config.node_id)
    pem = authority.issue_peer_authority(request, config.node_id, now=now)
    write_durably(folder.peer_authority, pem.encode())


def issue_node_certificate(config: NodeConfig, authority: tls.ClusterAuthority, now: datetime) -> None:
    folder = config.folder
    request = certificates.make_csr(certificates.load_key(folder.key), config.node_id)
    pem = authority.issue_node(request, config.node_id, config.http_hosts, now=now)
    write_durably(folder.certificate, pem.encode())


@dataclass(eq=False)
class CertificateRenewal:
    """Checks hourly whether the certificates need renewal, and implements the service's `CaRotation`.

    After a change, it reloads `_contexts` and calls `_on_renewed`. `clock_error` returns a message while the
    node's clock is wrong; no certificates are issued during that time.
    """

    _config: NodeConfig
    _contexts: Sequence[ssl.SSLContext]
    _on_renewed: Callable[[], None]
    clock_error: Callable[[], str | None] = lambda: None
    now: Callable[[], datetime] = utc_now

    def __post_init__(self) -> None:
        self._write_lock = asyncio.Lock()  # Serializes changes to the certificate files.
        self._warned_at: datetime | None = None

    async def run(self) -> None:
        """Check every `CHECK_SECONDS` on the wall clock, and so also soon after sleep or a corrected clock."""
        while True:
            checked_at = self.now()
            await self.check()
            while abs((self.now() - checked_at).total_seconds()) < CHECK_SECONDS:
                await sleep_coalesced(CLOCK_POLL_SECONDS)

    async def reconfigure(self, config: NodeConfig) -> None:
        """Adopt a new configuration, and reissue the certificate if it lacks one of the new hosts."""
        self._config = config
        await self.check()

    async def check(self) -> bool:
        """Renew what is due, unless this node's clock is wrong. Return whether certificates were renewed."""
        if self.clock_error():
            return False
        now = self.now()
        try:
            async with self._write_lock:
                if not await asyncio.to_thread(renew_if_due, self._config, now):
                    return False
                self._reload_contexts()
        except (AuthorityError, CertificateError, OSError) as error:
            if self._warned_at is None or (now - self._warned_at).total_seconds() >= WARN_SECONDS:
                self._warned_at = now
                _log.warning("this node's certificates are due for renewal and cannot be renewed: %s", error)
            return False
        _log.info("this node's certificates were renewed")
        return True

    def _reload_contexts(self) -> None:
        for context in self._contexts:
            certificates.load_chain(context, self._config.folder.certificate, self._config.folder.key)
        self._on_renewed()

    async def next_ca(self) -> str:
        """Create the next CA and switch this node to it, without publishing it. Return its `key_pem`."""
        async with self._write_lock:
            authority = tls.load_cluster_authority(self._config.folder).successor()
            await self._switch_ca(authority, publish=False)
            return authority.key_pem.decode()

    async def use_ca(self, key_pem: str, *, publish: bool) -> None:
        """Switch this node to the given CA.

        With `publish`, also make it the CA that is advertised to clients.
        """
        async with self._write_lock:
            try:
                published = certificates.load_certificate(self._config.folder.ca)
                authority = tls.ClusterAuthority.parse(key_pem.encode(), published)
            except CertificateError as error:
                raise AuthorityError(str(error), field="key_pem") from error
            await self._switch_ca(authority, publish=publish)

    async def _switch_ca(self, authority: tls.ClusterAuthority, *, publish: bool) -> None:
        config, now = self._config, self.now()
        if error := self.clock_error():
            raise AuthorityError(error, hint="set this node's clock, then run the command again")

        def write() -> None:
            write_durably(config.folder.ca_key, authority.key_pem, mode=0o600)
            issue_node_certificate(config, authority, now)
            issue_peer_authority(config, authority, now)
            if publish:
                write_durably(config.folder.ca, authority.pem.encode())

        await asyncio.to_thread(write)
        self._reload_contexts()
