"""Detects that this home is a clone of another running home, and gives the clone its own device key.

Each run of a daemon claims its device key at the trackers and receives an increasing run number, like a fencing
token. Every announce response contains the latest number. A daemon that sees a later number than its own is evidently
still alive, so it reclaims the key. The later run sees the reclaim, and concludes that it is the clone. After a
restart, a move or a restore from backup, the earlier run is dead and nothing reclaims the key.

A run number is the cluster revision at which the claim was committed, which is why it can be compared with a
response's `revision`. In an announce response, `run` owns the key now, and the runs after it, up to and including
`copy_run`, are known clones.

The clone stages its new key, certificate and login in `Home.next_identity`. The login file is written last, because
its presence commits the switch. A home that is logged in with an access key certifies its login key for the new peer
key. A person's home creates a device invite that only its new login key can redeem, so neither sends a secret.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from cluster.api import certificates
from cluster.api import types as t
from cluster.api.device import device_name
from cluster.api.logins import Login, cloned_login, new_login, verify_login
from cluster.client.errors import TrackerError
from peer.embedded_tracker.clones import disable_if_duplicate
from peer.home.account import Account
from peer.home.home import KEY_FILE, LOGIN_FILE
from peer.home.identity import SignIn
from peer.rpc.host import Host
from peer.session.local import LocalSession
from peer.session.send_link import LinkSession
from state_machine.schema.names import is_key_user
from trimaran.errors import TrimaranError
from trimaran.home import SIGN_IN_FILE
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import make_private_folder
from trimaran.tasks import cancel_and_wait

log = logging.getLogger("trimaran.peer")

INVITE_SECONDS: Final = 300


class CloneDetector:
    """Runs the clone detection after each announce, one check at a time. For the event loop only."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._run = 0  # This run's number, or 0 before the first claim.
        self._addresses: list[str] = []  # This peer's addresses at the time of the claim.
        self._is_clone = False  # Whether this process has found that the home is a clone.
        self._task: asyncio.Task[None] | None = None

    def announced(self, answer: t.AnnounceResponse) -> None:
        """Start a check of an announce response, unless one is running or the daemon has nothing to serve."""
        session = self._host.open_session
        if session is None or session.is_closing or isinstance(session, LinkSession):
            return
        keeps_running = session.is_serving or (self._host.is_on_demand and session.has_work())
        if not keeps_running:
            return
        # A skipped response is harmless, because the next one repeats the information.
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._try_to_check(session, answer))

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _try_to_check(self, session: LocalSession, answer: t.AnnounceResponse) -> None:
        try:
            await self._check(session, answer)
        except (TrackerError, TrimaranError, OSError, certificates.CertificateError) as error:
            log.warning("the check for a cloned home failed and will be retried: %s", error)

    async def _check(self, session: LocalSession, answer: t.AnnounceResponse) -> None:
        """Compare this run with the one that owns the key. Claim, reclaim or give up the key as needed."""
        if self._is_clone:
            # A clone may have a copy of the embedded tracker too, which must not run as a second Raft node.
            # The trackers may detect that duplicate only later, so try again with every check.
            await disable_if_duplicate(self._host.home.folder)
        if session.engine is None:
            return
        if answer.revision < self._run:
            return  # The tracker has not applied this run's claim yet.
        has_claimed = self._run != 0
        # A clone of a running virtual machine has the same run number in memory, but gets different addresses.
        # It then claims a new run, which the original contests.
        addresses = session.engine.agent.announcer.own_addresses
        if has_claimed and answer.run == self._run and addresses == self._addresses:
            return  # This run still owns the key.
        account, peer_id = await session.account(), session.identity.peer_id
        if answer.run < self._run <= answer.copy_run:
            # An earlier run has reclaimed the key from this one, so this home is the clone.
            await self._get_own_key(session, account)
        elif has_claimed and self._run < answer.run:
            # A later run has taken the key although this one is alive. Reclaiming marks that run as a clone.
            log.warning("a clone of this home is also running")
            await account.trackers.claim_run(peer_id, run=self._run, later_run=answer.run)
        else:  # This is the first claim, or the addresses have changed, or the trackers have lost the claim.
            self._run = (await account.trackers.claim_run(peer_id)).run
            self._addresses = addresses

    async def _get_own_key(self, session: LocalSession, account: Account) -> None:
        """Register as a new device, and replace the keys that were cloned from the original."""
        log.warning("this home is a clone of a running home, and is getting its own key")
        home = self._host.home
        self._is_clone = True
        await disable_if_duplicate(home.folder)
        staging = home.next_identity
        certificate_pem = await self._register_new_device(account)
        await asyncio.to_thread(write_durably, staging / home.certificate_file.name, certificate_pem.encode())
        sign_in = msgspec.json.encode(SignIn(account.user))
        await asyncio.to_thread(write_durably, staging / SIGN_IN_FILE, sign_in, mode=0o600)
        self._run = 0  # The new key has not been claimed yet.
        await session.use_next_identity()

    async def _register_new_device(self, account: Account) -> str:
        """Stage a new peer key with a login, enroll them, and return the peer's certificate."""
        home = self._host.home
        key = await asyncio.to_thread(_next_key, home.next_identity)
        if is_key_user(account.user):
            pem = cloned_login(Login.load(home.login_file), key, device_name())
        else:
            pem = new_login(key, device_name())
        login = await asyncio.to_thread(Login.save, home.next_identity / LOGIN_FILE, pem)
        claims, trackers = verify_login(login.der), account.trackers.with_login(login)
        if not is_key_user(account.user):
            await account.trackers.create_invite(
                t.DeviceGrantBody(is_for_copy=True), claims.key, INVITE_SECONDS
            )
            await trackers.redeem_device_invite(account.user)
        return (await trackers.put_peer(claims.peer_id, certificates.make_peer_csr(key))).certificate_pem


def _next_key(folder: Path) -> EllipticCurvePrivateKey:
    """Create the staged key, or reuse that of an interrupted attempt so that only one device is registered."""
    make_private_folder(folder)
    return certificates.load_or_make_key(folder / KEY_FILE)
