"""The identity of a device: its private key, its certificate and its login.

`Identity` stores them in the home, builds the TLS contexts for connections between peers, and computes when
the certificate is due for renewal. The tracker agent requests the renewal.
"""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from msgspec import Struct

from cluster.api import certificates
from peer.home.home import Home
from trimaran.errors import DeniedError, UsageError
from trimaran.hints import command_line
from trimaran.home import SIGN_IN_FILE
from trimaran.system.durable_files import replace_file, sync_folder, write_durably

type ContextMaker = Callable[[Path, Path, Path], ssl.SSLContext]
RENEW_AT_FRACTION: Final = 0.5  # A certificate is renewed at this fraction of its lifetime.


class SignIn(Struct, frozen=True):
    """The content of `login.json`."""

    user: str
    is_rejected: bool = False  # Whether the trackers rejected the login at its last use.


def load_sign_in(home: Path) -> SignIn | None:
    """Return the login that is saved in a home, or None if there is none or it is unreadable."""
    try:
        return msgspec.json.decode((home / SIGN_IN_FILE).read_bytes(), type=SignIn)
    except OSError, msgspec.DecodeError:
        return None


def adopt_next_identity(home: Home) -> None:
    """Move the staged key, certificate and login into the home, if complete. Blocks. Raises `OSError`.

    The login file is the commit marker: it is written last and moved last. After a crash, the staged files are
    therefore either ignored or moved completely by the next call.
    """
    if (sign_in := home.next_identity / SIGN_IN_FILE).exists():
        for file in sorted(home.next_identity.iterdir(), key=lambda file: file == sign_in):
            file.replace(home.folder / file.name)
            sync_folder(home.folder)
        home.next_identity.rmdir()


class Identity:
    """The identity in a home. Generates a key if there is none. Raises `TrimaranError` if the key is unreadable.

    The methods that change `sign_in` hold a lock and may run in any thread. TLS contexts belong to the event loop.
    """

    def __init__(self, home: Home, ca: Path | None) -> None:
        self._home = home
        self._ca = ca
        try:
            self.key = certificates.load_or_make_key(home.key_file)
        except certificates.CertificateError as problem:
            raise UsageError(
                f"{problem}.", code="bad-key", hint="Use another home, or restore the file."
            ) from problem
        self.peer_id = certificates.peer_id_from_key(self.key.public_key())
        self.sign_in = load_sign_in(home.folder)
        self._certificate = self._load_certificate()
        self._sign_in_lock = threading.Lock()
        self._certificate_lock = asyncio.Lock()
        self._contexts: dict[ContextMaker, ssl.SSLContext] = {}

    def set_sign_in(self, sign_in: SignIn | None) -> None:
        """Save a new login, or None after a logout. Blocks. Raises `OSError`."""
        with self._sign_in_lock:
            self._save_sign_in(sign_in)

    def note_rejection(self, sign_in: SignIn, *, is_rejected: bool = True) -> None:
        """Record whether the trackers reject `sign_in`, unless it was replaced meanwhile. Blocks. Raises `OSError`."""
        with self._sign_in_lock:
            if self.sign_in is sign_in and sign_in.is_rejected != is_rejected:
                self._save_sign_in(SignIn(sign_in.user, is_rejected))

    def _save_sign_in(self, sign_in: SignIn | None) -> None:
        if sign_in is None:
            self._home.sign_in_file.unlink(missing_ok=True)
        else:
            write_durably(self._home.sign_in_file, msgspec.json.encode(sign_in), mode=0o600)
        self.sign_in = sign_in  # This comes last, so that the old login stays in effect if the write fails.

    def certificate_request(self) -> str:
        """Return a certificate signing request in PEM format."""
        return certificates.make_peer_csr(self.key)

    @property
    def has_certificate(self) -> bool:
        """Whether there is a valid certificate."""
        return self._certificate is not None and _seconds_left(self._certificate) > 0

    def _load_certificate(self) -> x509.Certificate | None:
        """Return the home's certificate even if it has expired, or None if there is none for the home's key."""
        try:
            certificate = certificates.load_certificate(self._home.certificate_file)
        except certificates.CertificateError:
            return None
        if certificates.identity_in_certificate(certificate, certificates.PEER_URI) != self.peer_id:
            return None
        return certificate

    def renewal_in_seconds(self) -> float:
        """Return the time until a new certificate should be requested; 0 means now."""
        certificate = self._certificate
        if certificate is None:
            return 0.0
        life = (certificate.not_valid_after_utc - certificate.not_valid_before_utc).total_seconds()
        if _seconds_left(certificate) > life:
            return 0.0  # It is not valid yet: the issuer's clock was wrong, or this device's clock is.
        return max(0.0, _seconds_left(certificate) - life * (1 - RENEW_AT_FRACTION))

    async def set_certificate(self, certificate_pem: str) -> None:
        """Save a new certificate, and use it for new connections. Raises OSError and CertificateError."""
        file = self._home.certificate_file
        async with self._certificate_lock:
            staged = file.with_suffix(".new")
            await asyncio.to_thread(write_durably, staged, certificate_pem.encode())
            # OpenSSL reads the file on the event loop, and on Windows it cannot open one that a thread is renaming.
            replace_file(staged, file)
            await asyncio.to_thread(sync_folder, file.parent)
            self._certificate = await asyncio.to_thread(self._load_certificate)
        # The contexts are updated on the event loop. From a thread, a handshake could see a half-loaded chain.
        if self._ca is not None:
            for context in self._contexts.values():
                # After a rotation, only the new chain names the CA that certified the other peers.
                certificates.trust_cas(context, self._ca, self._home.certificate_file)
                certificates.load_chain(context, self._home.certificate_file, self._home.key_file)

    def server_context(self) -> ssl.SSLContext:
        """Return the context for incoming connections. Raises as `client_context` does."""
        return self._context(certificates.peer_server_context)

    def client_context(self) -> ssl.SSLContext:
        """Return the TLS context for connections to other peers. Raises `TrimaranError` without a certificate."""
        return self._context(certificates.peer_client_context)

    def _context(self, make: ContextMaker) -> ssl.SSLContext:
        if make in self._contexts:
            return self._contexts[make]
        if self._ca is None:
            raise UsageError(
                "The cluster's CA is not configured, so other peers cannot be authenticated.",
                code="no-ca",
                hint="Pass its file with --ca or TRIMARAN_CA.",
            )
        try:
            # Both are created now. After a rotation, the CA's file no longer has the CA that certified the other peers.
            self._contexts = {
                maker: maker(self._ca, self._home.certificate_file, self._home.key_file)
                for maker in (certificates.peer_server_context, certificates.peer_client_context)
            }
        except certificates.CertificateError as problem:
            raise DeniedError(
                f"{problem}.",
                code="no-certificate",
                hint=f"Log in again while a tracker is reachable: {command_line('login', 'USER')}",
            ) from problem
        return self._contexts[make]


def _seconds_left(certificate: x509.Certificate) -> float:
    return (certificate.not_valid_after_utc - datetime.now(UTC)).total_seconds()
