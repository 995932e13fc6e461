from __future__ import annotations

import logging

from cluster.api import types as t
from cluster.api.invite_links import hash_secret
from cluster.node.errors import NodeError
from peer.home.account import signed_in, signed_in_user
from peer.home.home import home_cluster
from peer.home.saved_login import saved_login
from peer.home.settings_file import save_new_addresses, save_trackers
from peer.rpc.host import Host, handles
from trimaran.errors import ConflictError, TrimaranError, usage_error
from trimaran.reports import Done, LoginResult, OnNote, SavedAccount
from trimaran.rpc.account import Account
from trimaran.settings import HomeOptions, is_cluster_of_home

log = logging.getLogger("trimaran.peer")


@handles(Account.register)
async def register(host: Host, user: str, password: str, invite: str, on_note: OnNote) -> LoginResult:
    _check_cluster(host.options)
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
    if password is None and saved_login(host.settings.home) is None:
        raise usage_error(
            "This device needs a password to log in.", "Pass it as `password`.", code="password-needed"
        )
    _check_cluster(host.options)
    await run_tracker_for_sign_in(host)
    report = await (await host.session()).login(user, password)
    _save_cluster(host.options, on_note)
    await host.resume()  # Resuming may have failed earlier because there was no login.
    return report


def _check_cluster(options: HomeOptions) -> None:
    """Raise `ConflictError` if a login would replace the home's key for another cluster, which may have no substitute."""
    home = options.home_folder
    if saved_login(home) and not (is_cluster_of_home(options) or home_cluster(home, options.tracker_urls)):
        raise ConflictError(
            "These trackers belong to a different cluster than this home. Nothing was sent.",
            code="other-cluster",
            hint="Use a separate home for each cluster, with --home DIR or TRIMARAN_HOME.",
        )


async def run_tracker_for_sign_in(host: Host) -> None:
    """Run the home's own tracker even after `stop`, because only a tracker can log a device in."""
    try:
        await host.run_tracker()
    except NodeError as error:  # It may already run in another process, or other trackers may be online.
        log.warning("the home's tracker failed to start: %s", error)


@handles(Account._sign_in)
async def sign_in(host: Host, user: str, password: str | None) -> LoginResult:
    """Log in without changing the settings file, unlike `login`."""
    return await (await host.session()).login(user, password)


@handles(Account.logout)
async def logout(host: Host) -> Done:
    return Done(revision=await (await host.session()).logout())


@handles(Account.whoami)
async def whoami(host: Host) -> LoginResult:
    return await (await host.session()).whoami()


@handles(Account.saved)
async def saved(host: Host) -> SavedAccount:
    return SavedAccount(user=signed_in_user(host.options.home_folder))


@handles(Account.has_password)
async def has_password(host: Host) -> bool:
    return (await host.read(t.Whoami())).has_password


@handles(Account.change_password)
async def change_password(host: Host, new_password: str, password: str | None) -> Done:
    return Done(revision=await (await host.session()).change_password(password, new_password))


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
        # The trackers replace this lifetime of one second with that of the tracker invite.
        await account.trackers.create_invite(t.DeviceGrantBody(), hash_secret(secret), 1)
    return account.user
