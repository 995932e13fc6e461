"""Creates node keys and certificates, for tests that start Raft transports and nodes without a full tracker."""

from __future__ import annotations

import ssl
from pathlib import Path

from cluster.api import certificates
from cluster.node.certificates.authority import ClusterAuthority


class Credentials:
    """A node's key and certificate, issued by `authority` and written to a new subdirectory of `folder`."""

    def __init__(self, folder: Path, authority: ClusterAuthority, node_id: str, name: str = "") -> None:
        folder = folder / (name or node_id)
        folder.mkdir()
        key = certificates.new_key()
        self.ca, self.certificate, self.key = folder / "ca.pem", folder / "node.pem", folder / "node.key"
        self.ca.write_text(authority.pem)
        self.key.write_bytes(certificates.key_pem(key))
        self.certificate.write_text(
            authority.issue_node(certificates.make_csr(key, node_id), node_id, ["127.0.0.1"])
        )
        self.fingerprint = certificates.key_fingerprint(key.public_key())

    def server(self) -> ssl.SSLContext:
        return certificates.mutual_context(ssl.PROTOCOL_TLS_SERVER, self.ca, self.certificate, self.key)

    def client(self) -> ssl.SSLContext:
        return certificates.mutual_context(ssl.PROTOCOL_TLS_CLIENT, self.ca, self.certificate, self.key)
