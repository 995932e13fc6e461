"""The account operations of an open home: registration, login, logout and password changes.

`AccountSession` is the open home; `LocalSession` extends it with file transfers, and overrides `_set_sign_in` to
restart them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final

from cluster.api.device import device_name
from cluster.api.invite_links import parse_access_key
from cluster.api.logins import Login, new_login
from cluster.api.types import StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.faults import Location
from cluster.client.latest_position import LatestPosition
from peer.errors import (
    is_unreachable_or_unknown,
    not_signed_in_error,
    translate_tracker_error,
    translated_errors,
)
from peer.home.home import (
    PENDING_USER_FILE,
    Home,
    HomeCluster,
    check_home_account_type,
    check_home_owner,
    discovered_trackers,
    former_tracker_urls,
    home_cluster,
    load_cluster,
)
from peer.home.identity import Identity, SignIn, adopt_next_identity
from peer.home.pending_writes import PendingWrites
from peer.home.saved_login import delete_login, load_login
from peer.home.state_db import StateDatabase
from peer.settings import PeerSettings
from state_machine.schema.names import is_key_user
from trimaran.errors import TrimaranError
from trimaran.hints import command_line
from trimaran.network.addresses import is_local_url
from trimaran.reports import LoginResult

log = logging.getLogger("trimaran.peer")

STATUS_SECONDS_MAX: Final = 2.0  # How long a login waits for the addresses of the other trackers.
KEY_SIGN_IN_SECONDS_MAX: Final = 60.0  # Thousands of devices may log in at once.
WHOAMI_SECONDS_MAX: Final = 2.0  # After this, `whoami` falls back to the saved login.
_NEXT_LOGIN_FILE: Final = "next-login.pem"


def _cluster_of(user: str, trackers: list[str], status: StatusResponse) -> HomeCluster:
    public_urls = {
        node.key_fingerprint: tuple(url for url in node.addresses or () if not is_local_url(url))
        for node in status.nodes
    }
    return HomeCluster(
        user=user,
        trackers=tuple(trackers),
        node_keys=tuple(node.key_fingerprint for node in status.nodes if node.role != "removed"),
        node_urls=tuple(url for node in status.nodes if node.role != "removed" for url in node.urls),
        is_in_a_home=bool(status.addresses),  # Only a tracker on a member's device reports its addresses.
        nodes=tuple(Location(node.id, node.is_in_home, node.user, node.device) for node in status.nodes),
        # Without a quorum, the key and the membership may be old ones.
        public_urls=public_urls if status.quorum else {},
        discovery_key=status.discovery_key if status.quorum else "",
    )


class AccountSession:
    """Owns a home's state database, identity and tracker client. The caller must hold the home's lock."""

    def __init__(self, settings: PeerSettings, home: Home) -> None:
        self._settings = settings
        self._home = home
        self.database = StateDatabase(home.state_file)
        try:
            adopt_next_identity(home)  # If a new device key was staged, switch to it before loading the key.
            self.identity = Identity(home, settings.ca)
        except BaseException:
            self.database.close()
            raise
        self._client: TrackerClient | None = None  # Created lazily by `tracker_client`.
        self._position = LatestPosition(self.database.tracker_position, self.database.note_tracker_position)
        self._pending_writes = PendingWrites(self.database)
        self._logging_in = asyncio.Lock()

    def tracker_client(self) -> TrackerClient:
        """Return the shared tracker client, which presents no login."""
        if self._client is None:
            with translated_errors():
                self._client = TrackerClient(
                    self._settings.trackers,
                    ca=self._settings.ca,
                    discovered=discovered_trackers(self._home.folder, self._settings.trackers),
                    on_discovered=self._save_trackers,
                    position=self._position,
                )
            self._client.avoid(former_tracker_urls(self._home.folder))
            if self.identity.sign_in is not None and is_key_user(self.identity.sign_in.user):
                # Try the trackers in random order, because all devices of a fleet have the same list.
                self._client.shuffle_trackers()
        return self._client

    async def _save_trackers(self, trackers: list[str], status: StatusResponse) -> None:
        """Save the addresses and keys of the cluster's trackers, if they have changed.

        The tracker client calls this whenever it learns of them. It only updates the record that
        `_save_cluster` creates at login.
        """
        cluster = home_cluster(self._home.folder, trackers)
        if cluster is None:
            return  # The home has not logged in to this cluster yet.
        discovered = _cluster_of(cluster.user, trackers, status).succeeding(cluster)
        self.tracker_client().avoid(discovered.former_node_urls)
        try:
            if discovered != cluster:
                await asyncio.to_thread(discovered.save, self._home.folder)
        except OSError as error:
            log.warning("cannot save the tracker addresses: %s", error)

    def _require_sign_in(self) -> SignIn:
        if self.identity.sign_in is None:
            raise not_signed_in_error()
        return self.identity.sign_in

    def logged_in_client(self) -> TrackerClient:
        """Return a tracker client for the logged-in user. Raises `TrimaranError` if no user is logged in."""
        self._require_sign_in()
        return self.tracker_client().with_login(load_login(self._home.folder))

    async def register(self, user: str, password: str | None, invite: str = "") -> None:
        """Create an account, without logging in. `invite` is needed if registration is invite-only.

        Without `password`, the home's login key is enrolled instead.
        """
        check_home_owner(self._home.folder, self._settings.trackers, user)
        trackers = self.tracker_client().with_login(None if password else load_login(self._home.folder))
        with translated_errors():
            await self._pending_writes.run_once(
                f"register/{user}",
                lambda key: trackers.with_idempotency_key(key).register(user, password, invite),
            )

    async def login(self, user: str, password: str | None) -> LoginResult:
        """Log in with a new login key or, without `password`, with the home's.

        For an access key, `password` is the text of the key. `user` may then be a placeholder, so only the result has
        the actual user name. Neither is saved.
        """
        home = self._home
        await asyncio.to_thread(check_home_account_type, home.folder, user)
        async with self._logging_in, contextlib.AsyncExitStack() as cleanup:
            # The staged key may be valid even if this login fails, and `logout` would not delete it.
            cleanup.callback((home.folder / _NEXT_LOGIN_FILE).unlink, missing_ok=True)
            # A new key locks out anyone who has copied the previous one.
            login = await asyncio.to_thread(self._login_for, user, password)
            with translated_errors():
                trackers = self.tracker_client().with_login(login)
                if is_key_user(user):
                    trackers.shuffle_trackers()  # All devices of a fleet have the same tracker list.
                    trackers = trackers.with_timeout(KEY_SIGN_IN_SECONDS_MAX)
                else:
                    await trackers.log_in(user, password)
                peer = await trackers.put_peer(self.identity.peer_id, self.identity.certificate_request())
                await self.identity.set_certificate(peer.certificate_pem)
            login.file.replace(home.login_file)  # The durable writes below also sync this rename.
            await self._save_cluster(peer.user)
            await self._set_sign_in(SignIn(peer.user))
            (home.folder / PENDING_USER_FILE).unlink(missing_ok=True)
        return LoginResult(user=peer.user, peer_id=self.identity.peer_id)

    def _login_for(self, user: str, password: str | None) -> Login:
        """Stage a new login key, or return the home's if there is no password. Blocks."""
        if password is None:
            return load_login(self._home.folder)
        link = parse_access_key(password) if is_key_user(user) else None
        pem = new_login(self.identity.key, device_name(), link and (link.subject, link.secret))
        return Login.save(self._home.folder / _NEXT_LOGIN_FILE, pem)

    async def _save_cluster(self, user: str) -> None:
        """Save the user that this home belongs to, and the addresses of all trackers of the cluster."""
        trackers = self.tracker_client().with_login(load_login(self._home.folder))
        cluster = HomeCluster(user=user, trackers=tuple(trackers.trackers))
        with contextlib.suppress(TrackerError):  # On failure, `_save_trackers` adds the other trackers later.
            status = await trackers.with_timeout(STATUS_SECONDS_MAX).status()
            cluster = _cluster_of(user, trackers.trackers, status)
        if (previous := load_cluster(self._home.folder)) is not None:
            cluster = cluster.succeeding(previous)
        await asyncio.to_thread(cluster.save, self._home.folder)

    async def _set_sign_in(self, sign_in: SignIn | None) -> None:
        """Save the login, or delete it if None. Change the login only here, so that the subclass notices."""
        await asyncio.to_thread(self.identity.set_sign_in, sign_in)

    async def logout(self) -> int:
        """End the login. Return the cluster's revision, or 0 if nothing had to be revoked."""
        sign_in = self._require_sign_in()
        # A stolen tracker or a wrong clock can leave a position that no restore of the trackers reaches.
        previous_position = self._position.text
        self._position.reset()
        if is_key_user(sign_in.user):  # The key stays valid, so the trackers have nothing to revoke.
            await asyncio.to_thread(delete_login, self._home.folder)
            await self._set_sign_in(None)
            return 0
        try:
            trackers = self.logged_in_client()
            done = await self._pending_writes.run_once(
                f"{sign_in.user}/logout", lambda key: trackers.with_idempotency_key(key).log_out()
            )
            revision = done.revision
        except TrackerError as error:
            if error.code != "unauthenticated":  # This code means that the login has already ended.
                self._position.advance(previous_position)  # The device stays logged in.
                raise translate_tracker_error(error) from error
            revision = 0
        await self._set_sign_in(None)
        return revision

    async def whoami(self) -> LoginResult:
        """Return the logged-in user. Raises if the login is rejected, but not if the trackers are unreachable."""
        sign_in = self._require_sign_in()
        try:
            await self.logged_in_client().with_timeout(WHOAMI_SECONDS_MAX).whoami()
            await asyncio.to_thread(self.identity.note_rejection, sign_in, is_rejected=False)
        except TrackerError as error:
            if not is_unreachable_or_unknown(error):
                raise translate_tracker_error(error) from error
        return LoginResult(user=sign_in.user, peer_id=self.identity.peer_id)

    async def change_password(self, password: str | None, new_password: str) -> int:
        """Change the password, log in with the new one, and return the cluster's revision of the change."""
        sign_in = self._require_sign_in()
        with translated_errors():
            trackers = self.logged_in_client()
            done = await self._pending_writes.run_once(
                f"{sign_in.user}/passwd",
                lambda key: trackers.with_idempotency_key(key).change_password(new_password, password),
            )
        # A password change revokes all logins, including this one.
        try:
            await self.login(sign_in.user, new_password)
        except TrimaranError as error:
            error.message = f"The password was changed, but the login failed: {error.message}"
            error.hint = f"Log in with the new password: {command_line('login', sign_in.user)}"
            raise
        return done.revision
