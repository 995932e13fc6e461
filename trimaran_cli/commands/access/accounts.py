from __future__ import annotations

import os
from contextlib import suppress
from typing import Annotated

from cyclopts import Parameter

from peer.settings import peer_settings
from trimaran.errors import TrimaranError, usage_error
from trimaran.formatting import format_user
from trimaran.hints import DEVICE_INVITE_HINT, command_line
from trimaran.home import has_tracker
from trimaran_cli.commands.common.arguments import PasswordFromStdin, UserName, Yes
from trimaran_cli.commands.common.impact import dry_run, revoking_keys
from trimaran_cli.commands.common.passwords import current_password, is_password_given, new_password
from trimaran_cli.common_options import DEFAULTS, CommonOptions


def register(
    user: UserName,
    /,
    *,
    password_stdin: PasswordFromStdin = False,
    invite: Annotated[str, Parameter(env_var="TRIMARAN_INVITE")] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create an account, and log in on this device.

    The command prompts for a password, unless you set TRIMARAN_PASSWORD or use --password-stdin.

    For example:

        trimaran register ana --trackers https://a:7000,https://b:7000 --ca ca.pem

    Args:
        invite: The invite, if the cluster requires one. Other users of this device can see a command line.
    """
    out = common.output
    if os.path.isfile(invite):  # noqa: PTH113 - `Path.is_file` raises for a long invite
        raise usage_error(
            "--invite takes the invite itself, not the name of a file. Nothing was done.",
            f"Pass the text in {invite} instead.",
        )
    peer_settings(common)  # Fail before the password prompt if no tracker is configured.
    password = new_password(password_stdin, "TRIMARAN_PASSWORD", "Password: ")
    report = common.client.account.register(user, password, invite=invite, on_note=out.note)
    out.result(report, f"Registered and logged in as {report.user}.")


def login(
    user: UserName, /, *, password_stdin: PasswordFromStdin = False, common: CommonOptions = DEFAULTS
) -> None:
    """Log in on this device, and resume sharing its files.

    If this device needs the password, the command prompts for it, unless you set TRIMARAN_PASSWORD or use
    --password-stdin. On a new device, use `trimaran join` with a device invite instead.

    For example:

        trimaran login ana
    """
    out, report = common.output, None
    if not common.tracker_urls:
        raise usage_error(
            "No tracker is known.", f"A new device logs in with a device invite. {DEVICE_INVITE_HINT}"
        )
    client = common.client
    try:
        # Try the home's login key first. The error `password-needed` means that the home has none.
        if not is_password_given(password_stdin):
            report = client.account.login(user, on_note=out.note)
    except TrimaranError as error:
        if error.code == "bad-credentials":
            out.note(f"If {user} has no password, use a device invite. {DEVICE_INVITE_HINT}")
        elif error.code != "password-needed":
            raise
    report = report or client.account.login(user, current_password(password_stdin), on_note=out.note)
    out.result(report, f"Logged in as {format_user(report.user)}.")


def logout(*, common: CommonOptions = DEFAULTS) -> None:
    """Log out. This device stops sharing.

    For example:

        trimaran logout
    """
    common.output.result(common.client.account.logout(), "Logged out.")
    if has_tracker(common.home_folder):
        common.output.note(f"This device still runs a tracker. To end that: {command_line('cluster leave')}")


def passwd(
    *, password_stdin: PasswordFromStdin = False, yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Set your password, and log your other devices out.

    Your access keys are revoked too. If devices are using them, the command asks first, and a script must pass `--yes`.

    The command prompts for the current and the new password. Scripts can set TRIMARAN_PASSWORD and TRIMARAN_NEW_PASSWORD,
    or use --password-stdin with one password on each line. An account that `trimaran start` or `join` created has no
    password at first, so only the new one is needed.

    For example:

        trimaran passwd
    """
    out, client = common.output, common.client
    with revoking_keys(out, dry_run(out, client.devices.impact, yes=yes).keys, yes=yes):
        if client.account.saved().user is None:
            client.account.whoami()  # Fail with a login hint before the password prompt.
        has_password = True
        with suppress(TrimaranError):  # An interrupted change has ended the login, but can be repeated.
            has_password = client.account.has_password()
        password = current_password(password_stdin, "Current password: ") if has_password else None
        done = client.account.change_password(new_password(password_stdin), password=password)
    out.result(done, "Password changed.")
