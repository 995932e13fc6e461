"""Accounts: registering, signing in and out, changing the password.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

import os
from typing import Annotated

from cyclopts import Parameter

from peer.api import PeerSession, TrimaranError, WhoReport
from trimaran.background.account import forget_account, kept_account
from trimaran.background.peer import ensure_running
from trimaran.background.tracker import tracker_for_sign_in
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import peer_session, stored_sign_in
from trimaran.output import Output
from trimaran.settings import is_cluster_of_home, save_new_addresses, save_trackers

from .arguments import PasswordFromStdin, UserName
from .passwords import current_password, is_password_given, new_password


async def register(
    user: UserName,
    /,
    *,
    password_stdin: PasswordFromStdin = False,
    invitation: Annotated[
        str,
        Parameter(
            help="The invitation, if the cluster requires one. Other users of this machine can see it here, and not in TRIMARAN_INVITATION."
        ),
    ] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create an account, and sign in with it on this peer.

    You type the password, or set TRIMARAN_PASSWORD, or use --password-stdin.
    """
    async with peer_session(common) as session:
        password = new_password(password_stdin, "TRIMARAN_PASSWORD", "Password: ")
        await session.register(user, password, invitation or os.environ.get("TRIMARAN_INVITATION", ""))
        try:
            report = await session.login(user, password)
        except TrimaranError as error:
            raise TrimaranError(
                f"The account {user} was created, but signing in failed: {error.message}",
                exit_code=error.exit_code,
                code=error.code,
                outcome=error.outcome,
                hint=error.hint,
            ) from error
        _report_sign_in(common, report, "Registered and signed in")


async def login(
    user: UserName, /, *, password_stdin: PasswordFromStdin = False, common: CommonOptions = DEFAULTS
) -> None:
    """Sign in on this peer. It shares again what you shared before.

    You type the password, or set TRIMARAN_PASSWORD, or use --password-stdin.
    """
    async with tracker_for_sign_in(common.home_folder), peer_session(common) as session:
        _report_sign_in(common, await _sign_in(common, session, user, password_stdin), "Signed in")
    await ensure_running(common)  # not before: it may have failed for want of a session


async def _sign_in(common: CommonOptions, session: PeerSession, user: str, password_stdin: bool) -> WhoReport:
    """Sign in with the given password. If none is given, try the one that the home keeps, and then ask."""
    kept = _kept_password(common, user)
    if kept is not None and not is_password_given(password_stdin):
        try:
            return await session.login(user, kept)
        except TrimaranError as error:
            if error.code != "bad-credentials":
                raise
            Output.of(common).note(f"The password that this home keeps for {user} no longer works.")
    password = current_password(password_stdin)
    report = await session.login(user, password)
    if kept not in (None, password):
        forget_account(common.home_folder)
    return report


async def logout(*, common: CommonOptions = DEFAULTS) -> None:
    """Sign out. This peer stops sharing."""
    async with peer_session(common) as session:
        revision = await session.logout()
    Output.of(common).answer({"revision": revision}, "Signed out.")


async def whoami(*, common: CommonOptions = DEFAULTS) -> None:
    """Show who is signed in on this peer."""
    async with peer_session(common) as session:
        report = await session.whoami()
    Output.of(common).answer(report, f"{report.user} (peer {report.peer_id})")


async def passwd(*, password_stdin: PasswordFromStdin = False, common: CommonOptions = DEFAULTS) -> None:
    """Change your password. All other sessions of your account end.

    If `trimaran start` or `join` made your account, it has a random password, and you type only the new one.

    You type both passwords, or set TRIMARAN_PASSWORD (the current one) and TRIMARAN_NEW_PASSWORD, or use
    --password-stdin with the current one on the first line and the new one on the second.
    """
    async with peer_session(common) as session:
        kept = _kept_password(common, stored_sign_in(common).user)
        password = kept or current_password(password_stdin, "Current password: ")
        revision = await session.change_password(password, new_password(password_stdin))
        if kept is not None:
            forget_account(common.home_folder)  # from now on only the user knows the password
    Output.of(common).answer({"revision": revision}, "The password is changed.")


def _kept_password(common: CommonOptions, user: str) -> str | None:
    """The password that the home keeps for this user. A user of that name in another cluster is another person."""
    account = kept_account(common.home_folder)
    if account is None or account.user != user or not is_cluster_of_home(common):
        return None
    return account.password


def _report_sign_in(common: CommonOptions, report: WhoReport, action: str) -> None:
    out = Output.of(common)
    if (file := save_trackers(common)) is not None:
        out.note(f"The addresses of the trackers are saved in {file}.")
    elif save_new_addresses(common):
        out.note(
            "The new addresses of the trackers are saved. A running peer uses them after its next start."
        )
    out.answer(report, f"{action} as {report.user}.")
