"""The verbs for the user's account and the user's peers."""

from __future__ import annotations

import logging

from cluster.api import types as t
from cluster.api.invite_links import hash_of
from cluster.node.errors import NodeError
from peer.errors import not_signed_in
from peer.home.account import signed_in, stored_sign_in
from peer.home.identity import load_sign_in
from peer.home.kept_account import forget_account, kept_account
from peer.home.settings_file import save_new_addresses, save_trackers
from peer.verbs.host import Host, performs
from trimaran.errors import TrimaranError, usage_error
from trimaran.reports import Done, OnNote, SavedAccount, WhoReport
from trimaran.settings import HomeOptions, is_cluster_of_home
from trimaran.verbs.account import Account

log = logging.getLogger("trimaran.peer")


@performs(Account.register)
async def register(host: Host, user: str, password: str, invite: str, on_note: OnNote) -> WhoReport:
    session = await host.session()
    await session.register(user, password, invite)
    try:
        report = await session.login(user, password)
    except TrimaranError as error:
        error.message = f"The account {user} was created, but signing in failed: {error.message}"
        raise
    _save_cluster(host.options, on_note)
    return report


@performs(Account.login)
async def login(host: Host, user: str, password: str | None, on_note: OnNote) -> WhoReport:
    home, kept = host.settings.home, kept_password(host.options, user)
    password = _given_or_kept(password, kept)
    await run_tracker_for_sign_in(host)
    report = await (await host.session()).login(user, password)
    if kept not in (None, password):
        forget_account(home)
    _save_cluster(host.options, on_note)
    await host.resume()  # It may have failed for lack of a session.
    return report


async def run_tracker_for_sign_in(host: Host) -> None:
    """Run the home's own tracker even after `stop`, because only a tracker can issue a session."""
    try:
        await host.run_tracker()
    except NodeError as error:  # It may have been started by hand, or other trackers may answer.
        log.warning("the tracker of this home does not start: %s", error)


@performs(Account._sign_in)
async def sign_in(host: Host, user: str, password: str) -> WhoReport:
    return await (await host.session()).login(user, password)


@performs(Account.logout)
async def logout(host: Host) -> Done:
    return Done(revision=await (await host.session()).logout())


@performs(Account.whoami)
async def whoami(host: Host) -> WhoReport:
    return await (await host.session()).whoami()


@performs(Account.saved)
async def saved(host: Host) -> SavedAccount:
    sign_in = load_sign_in(host.options.home_folder)
    if sign_in is None:
        return SavedAccount(user=None, keeps_password=False)
    return SavedAccount(
        user=sign_in.user, keeps_password=kept_password(host.options, sign_in.user) is not None
    )


@performs(Account.change_password)
async def change_password(host: Host, new_password: str, password: str | None) -> Done:
    kept = kept_password(host.options, stored_sign_in(host.options).user)
    revision = await (await host.session()).change_password(_given_or_kept(password, kept), new_password)
    if kept is not None:
        forget_account(host.options.home_folder)  # from now on only the user knows the password
    return Done(revision=revision)


def kept_password(options: HomeOptions, user: str) -> str | None:
    """The password that the home keeps for this user. A user of that name in another cluster is another person."""
    account = kept_account(options.home_folder)
    if account is None or account.user != user or not is_cluster_of_home(options):
        return None
    return account.password


def _given_or_kept(given: str | None, kept: str | None) -> str:
    if (password := kept if given is None else given) is None:
        raise usage_error(
            "This home keeps no password for that user.", "Pass it as `password`.", code="password-needed"
        )
    return password


def _save_cluster(options: HomeOptions, on_note: OnNote) -> None:
    if (file := save_trackers(options)) is not None:
        on_note(f"The addresses of the trackers are saved in {file}.")
    elif save_new_addresses(options):
        on_note("The new addresses of the trackers are saved.")


async def add_device_grant(options: HomeOptions, secret: str) -> str:
    """Make a tracker invite's secret a device invite too. Return the user. Raises `TrimaranError` and `TrackerError`."""
    async with signed_in(options) as account:
        peers = (await account.trackers.list_peers()).peers
        if (own := next((peer for peer in peers if peer.current), None)) is None:
            raise not_signed_in()
        grant, password = t.DeviceGrantBody(peer_id=own.peer_id), kept_password(options, account.user)
        # The trackers replace this lifetime of one second with that of the tracker invite.
        await account.trackers.create_invite(grant, hash_of(secret), 1, password)
    return account.user
