"""`CopyCheck`: finds out that this home is a copy of one that runs at the same time, and gives it a key of its own.

`ServingHost` passes it the answer to each announcement. Every run of a peer claims the peer's key at the trackers, and gets
a number. A run that then hears of a later one is still alive, so it takes the key back. The later run hears that, and so
knows that it is a copy. After a restart, a move or a restore nobody takes the key back (decision 110).
"""

from __future__ import annotations

import asyncio
import logging
import time
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from cluster.api import certificates
from cluster.api import types as t
from cluster.api.durable_files import write_durably
from cluster.api.invite_links import hash_of, new_secret
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.background.copied_tracker import set_aside_if_it_runs_twice
from peer.home.account import Account
from peer.home.device_invites import new_computer_body
from peer.home.home import KEY_FILE, SESSION_FILE
from peer.home.identity import SignIn
from peer.home.kept_account import keep_new_account, kept_account
from peer.session.accounts import sign_in_with_key
from peer.session.local import LocalSession
from peer.verbs.accounts import kept_password
from peer.verbs.host import Host
from state_machine.names import is_key_user
from trimaran.errors import TrimaranError

log = logging.getLogger("trimaran.peer")

INVITE_SECONDS: Final = 300


class CopyCheck:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._run = 0  # the number of this run; 0 before it has one
        self._addresses: list[str] = []  # that this peer had when the run began
        self._is_copy = False  # found out by this process
        self._task: asyncio.Task[None] | None = None

    def announced(self, answer: t.AnnounceAnswer) -> None:
        session = self._host.open_session
        if session is None or session.is_closing:
            return
        if not session.is_serving and not (self._host.is_on_demand and session.has_work()):
            return
        if self._task is None or self._task.done():  # else the next answer says the same
            self._task = asyncio.create_task(self._try_to_check(session, answer))

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _try_to_check(self, session: LocalSession, answer: t.AnnounceAnswer) -> None:
        try:
            await self._check(session, answer)
        except (TrackerError, TrimaranError, OSError) as error:
            log.warning("the check for a copy of this home failed, and is repeated: %s", error)

    async def _check(self, session: LocalSession, answer: t.AnnounceAnswer) -> None:
        if self._is_copy:  # the trackers may notice the two nodes only later
            await set_aside_if_it_runs_twice(self._host.home.folder)
        if answer.revision < self._run or session.engine is None:
            return  # the trackers are too old, or this one has not heard of this run yet
        # The clone of a running virtual machine has the same number in its memory, but gets other addresses.
        addresses = session.engine.agent.announcer.own_addresses
        if answer.run == self._run != 0 and addresses == self._addresses:
            return
        account, peer_id = await session.account(), session.identity.peer_id
        if answer.run < self._run <= answer.copy_run:
            await self._get_own_key(session, account)
        elif 0 < self._run < answer.run:
            log.warning("a copy of this home runs, too")
            await account.trackers.claim_run(peer_id, run=self._run, later_run=answer.run)
        else:
            self._run = (await account.trackers.claim_run(peer_id)).run
            self._addresses = addresses

    async def _get_own_key(self, session: LocalSession, account: Account) -> None:
        """Become one more computer of the user, by a device link or the access key. The home then keeps nothing of the other's secrets."""
        log.warning("this home is a copy of one that runs, too, and gets a key of its own")
        home = self._host.home
        self._is_copy = True
        await set_aside_if_it_runs_twice(home.folder)
        waiting = home.next_identity
        login, certificate_pem = await self._sign_in_anew(session, account)
        await asyncio.to_thread(write_durably, waiting / home.certificate_file.name, certificate_pem.encode())
        sign_in = SignIn(login.user, login.session, login.expires_at, time.time())
        await asyncio.to_thread(
            write_durably, waiting / SESSION_FILE, msgspec.json.encode(sign_in), mode=0o600
        )
        self._run = 0
        await session.use_next_identity()

    async def _sign_in_anew(self, session: LocalSession, account: Account) -> tuple[t.SessionAnswer, str]:
        """Return a session and a certificate for a new key, which waits in the home."""
        options, waiting, trackers = self._host.options, self._host.home.next_identity, account.trackers
        kept = await asyncio.to_thread(kept_password, options, account.user)
        key = await asyncio.to_thread(_next_key, waiting)
        if is_key_user(account.user):
            answer = await sign_in_with_key(trackers, kept or "", key)
            return answer, answer.certificate_pem
        own = await asyncio.to_thread(
            lambda: kept_account(waiting) or keep_new_account(waiting, account.user)
        )
        secret = new_secret()
        grant = t.DeviceGrantBody(peer_id=session.identity.peer_id, is_for_copy=True)
        await trackers.create_invite(grant, hash_of(secret), INVITE_SECONDS, kept)
        await trackers.redeem_device_invite(new := new_computer_body(secret, own, key))
        login = await trackers.login(own.user, own.password)
        peer = await trackers.as_session(login.session).put_peer(new.peer_id, new.csr_pem)
        return login, peer.certificate_pem


def _next_key(folder: Path) -> EllipticCurvePrivateKey:
    """Make a key. An interrupted attempt has left its own in the folder, so no second peer is made."""
    folder.mkdir(mode=0o700, exist_ok=True)
    return certificates.load_or_make_key(folder / KEY_FILE)
