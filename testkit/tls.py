"""One CA for the tests that run trackers or peers inside the test process, and TLS contexts for all parties.

Everything is created once per process, on first use. Tests must not change the files, so a test that renews or
rotates certificates needs a data folder of its own.
"""

from __future__ import annotations

import ssl
from functools import cache, lru_cache
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from cluster.api import certificates
from cluster.api.certificate_authority import PeerAuthority
from cluster.api.logins import Login
from cluster.node.certificates.authority import https_context
from cluster.node.config import parse_config
from cluster.node.data_folder import DataFolder
from cluster.node.init import create_cluster
from testkit.logins import key_folder


@cache
def node_folder() -> DataFolder:
    """Return the data folder with the CA, and with the certificates of a node on loopback and of an operator."""
    flags = {"node_id": "n1", "http": "127.0.0.1:7000", "raft": "127.0.0.1:7100"}
    config = parse_config(key_folder() / "node", flags=flags)
    create_cluster([config])
    return config.folder


def ca_file() -> Path:
    return node_folder().ca


@cache
def tracker_tls() -> ssl.SSLContext:
    """Return the server context of a tracker."""
    folder = node_folder()
    return https_context(folder.ca, folder.certificate, folder.key)


@lru_cache(maxsize=256)
def login_tls(login: Login | None = None) -> ssl.SSLContext:
    """Return the context of a tracker's client that presents this login, or no certificate."""
    return certificates.tracker_context(ca_file(), (login.file, login.file) if login else None)


@cache
def operator_tls() -> ssl.SSLContext:
    folder = node_folder()
    return certificates.tracker_context(folder.ca, (folder.operator, folder.operator_key))


def peer_server_tls(key: EllipticCurvePrivateKey) -> ssl.SSLContext:
    """Return the server context of the peer with this key."""
    return certificates.mutual_context(ssl.PROTOCOL_TLS_SERVER, ca_file(), *_peer_files(key))


def peer_client_tls(key: EllipticCurvePrivateKey) -> ssl.SSLContext:
    """Return a client context for the peer with this key. Unlike a daemon's, it accepts any peer as the server."""
    return certificates.mutual_context(ssl.PROTOCOL_TLS_CLIENT, ca_file(), *_peer_files(key))


def _peer_files(key: EllipticCurvePrivateKey) -> tuple[Path, Path]:
    """Return the paths of a peer's certificate and key, which are one file."""
    peer_id = certificates.peer_id_from_key(key.public_key())
    file = key_folder() / f"{peer_id}.pem"
    if not file.exists():
        folder = node_folder()
        authority = PeerAuthority.load(folder.peer_authority, folder.peer_authority_key)
        pem = authority.certify(certificates.make_peer_csr(key), peer_id)
        file.write_bytes(certificates.key_pem(key) + pem.encode())
    return file, file
