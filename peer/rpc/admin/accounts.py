"""RPC handlers for the user's account: registration, login, logout and password changes.

An account that `start` or `join` created has a random password, which is saved in the home. The handlers use the
saved password when the caller passes none, and delete it once the user has a password of their own.

The *home* is the directory with this device's credentials and settings. The trackers store the accounts, and
may include a tracker that runs inside this home. `host.session()` is the open home, which performs the
operations and restarts file transfers after a login. It is not the session token that a login returns.
"""

from __future__ import annotations

import logging

from cluster.api import types as t
from cluster.api.invite_links import hash_secret
from cluster.node.errors import NodeError
from peer.errors import not_signed_in_error
from peer.home.account import signed_in, signed_in_user, stored_sign_in
from peer.home.saved_credentials import delete_credentials, saved_credentials
from peer.home.settings_file import save_new_addresses, save_trackers
from peer.rpc.host import Host, handles
from trimaran.errors import TrimaranError, usage_error
from trimaran.reports import Done, LoginResult, OnNote, SavedAccount
from trimaran.rpc.account import Account
from trimaran.settings import HomeOptions, is_cluster_of_home

log = logging.getLogger("trimaran.peer")


@handles(Account.register)
async def register(host: Host, user: str, password: str, invite: str, on_note: OnNote) -> LoginResult:
    session = await host.session()
    await session.register(user, password, invite)
    try:
        report = await session.login(user, password)
    except TrimaranError as error:
        error.message = f"The account {user} was created, but the login failed: {error.message}"
        raise
    _save_cluster(host.options, on_note)
    return report


@handles(Account.login)
async def login(host: Host, user: str, password: str | None, on_note: OnNote) -> LoginResult:
    home = host.settings.home
    saved_password = load_saved_password(host.options, user)
    password = _given_or_saved(password, saved_password)
    await run_tracker_for_sign_in(host)
    report = await (await host.session()).login(user, password)
    if saved_password not in (None, password):  # The user knows a password, so the saved one is obsolete.
        delete_credentials(home)
    _save_cluster(host.options, on_note)
    await host.resume()  # Resuming may have failed earlier because there was no session.
    return report


async def run_tracker_for_sign_in(host: Host) -> None:
    """Run the home's own tracker even after `stop`, because only a tracker can issue a session."""
    try:
        await host.run_tracker()
    except NodeError as error:  # It may already run in another process, or other trackers may be online.
        log.warning("the home's tracker failed to start: %s", error)


@handles(Account._sign_in)
async def sign_in(host: Host, user: str, password: str) -> LoginResult:
    """Only log in. Unlike `login`, this changes neither the saved password nor the settings file."""
    return await (await host.session()).login(user, password)


@handles(Account.logout)
async def logout(host: Host) -> Done:
    return Done(revision=await (await host.session()).logout())


@handles(Account.whoami)
async def whoami(host: Host) -> LoginResult:
    return await (await host.session()).whoami()


@handles(Account.saved)
async def saved(host: Host) -> SavedAccount:
    user = signed_in_user(host.options.home_folder)
    return SavedAccount(
        user=user,
        has_stored_password=user is not None and load_saved_password(host.options, user) is not None,
    )


@handles(Account.change_password)
async def change_password(host: Host, new_password: str, password: str | None) -> Done:
    saved_password = load_saved_password(host.options, stored_sign_in(host.options).user)
    revision = await (await host.session()).change_password(
        _given_or_saved(password, saved_password), new_password
    )
    if saved_password is not None:
        delete_credentials(host.options.home_folder)  # From now on, only the user knows the password.
    return Done(revision=revision)


def load_saved_password(options: HomeOptions, user: str) -> str | None:
    """Return the password that the home has saved for `user`, or None.

    The result is also None if `options` point to a different cluster, which must never receive the password.
    """
    account = saved_credentials(options.home_folder)
    if account is None or account.user != user or not is_cluster_of_home(options):
        return None
    return account.password


def _given_or_saved(given: str | None, saved_password: str | None) -> str:
    password = saved_password if given is None else given
    if password is None:
        raise usage_error(
            "This home has no saved password for that user.", "Pass it as `password`.", code="password-needed"
        )
    return password


def _save_cluster(options: HomeOptions, on_note: OnNote) -> None:
    """Save the tracker addresses in the home after a successful login, and tell the user if they are new."""
    if (file := save_trackers(options)) is not None:
        on_note(f"Saved the tracker addresses in {file}.")
    elif save_new_addresses(options):
        on_note("Saved the new tracker addresses.")


async def add_device_grant(options: HomeOptions, secret: str) -> str:
    """Register a tracker invite's secret as a device invite too, so that the new device logs in as this user.

    A tracker invite adds a node to the cluster, and a device invite adds a device to an account. Returns the
    user's name. Raises `TrimaranError` and `TrackerError`.
    """
    async with signed_in(options) as account:
        peers = (await account.trackers.list_peers()).peers
        if (own := next((peer for peer in peers if peer.current), None)) is None:
            raise not_signed_in_error()
        grant, password = t.DeviceGrantBody(peer_id=own.peer_id), load_saved_password(options, account.user)
        # The trackers replace this lifetime of one second with that of the tracker invite.
        await account.trackers.create_invite(grant, hash_secret(secret), 1, password)
    return account.user
