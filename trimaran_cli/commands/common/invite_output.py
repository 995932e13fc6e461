"""Prints the results of the `invite` commands, whether they come from the daemon or from an operator's request."""

from __future__ import annotations

import shutil
import sys

import segno

from trimaran.formatting import format_count, format_time
from trimaran.hints import command_line
from trimaran.home import nested_homes
from trimaran.reports import Invite
from trimaran_cli.common_options import CommonOptions
from trimaran_cli.output import Output

TEXT_ROWS_MAX = 15  # The terminal rows needed for the text above a QR code and the prompt below it.


def print_invite(common: CommonOptions, invite: Invite) -> None:
    """Print only the invite on stdout, so that it can be redirected to a file. The instructions go to stderr."""
    out = common.output
    out.result(invite, str(invite.link))
    if not out.json:
        times = "once" if invite.uses == 1 else f"{invite.uses} times"
        out.note(
            f"This invite works {times}, until {format_time(invite.expires_at or '')}.",
            *_instructions(invite),
        )
        if invite.group:
            out.note(f"To revoke it: {command_line('invite revoke', invite.group, invite.id)}")
        else:
            out.note(f"To revoke it: {command_line('invite revoke', invite.id, **{invite.type: True})}")
    if invite.warning:
        out.note(invite.warning)
    if invite.type == "device":
        for home in nested_homes(common.home_folder):
            command = command_line("invite create", device=True, home=home)
            out.note(f"Your account in another cluster needs its own invite: {command}")
    if invite.group and sys.stdout.isatty() and not (out.quiet or out.json):
        _print_qr_code(str(invite.link))


def _instructions(invite: Invite) -> list[str]:
    if invite.type == "account":
        return [
            f"To use it: {command_line('register', 'USER', invite='INVITE', trackers='HOST:PORT', ca='ca.pem')}"
        ]
    lines = [f"To use it, run this and paste it: {command_line('join')}"]
    if invite.type == "tracker":
        lines.append(f"On a server, run instead: {command_line('tracker init', data_dir='DIR', join='FILE')}")
        if invite.user:
            lines.append(
                f"To move a single tracker instead of adding one, run: {command_line('cluster take-over')}"
            )
        lines.append("Anyone who redeems it gets full control of the cluster and all its groups.")
    if invite.user:
        lines.append(f"A device without an account that uses it is logged in as {invite.user}.")
    if invite.user and invite.type == "tracker":
        lines.append(f"To get a new account instead: {command_line('join', name='NAME')}")
    if invite.group:
        lines.append("Tell its users where you got Trimaran: the name on PyPI is not ours.")
    if invite.group and not invite.makes_accounts:
        lines.append("It works only for people who have an account at this tracker.")
        lines.append(
            "New people first need an invite from the tracker's owner, or from one of the owner's admins."
        )
    if invite.read_only:
        lines.append("Its users become readers: they can download, but cannot change anything.")
    if invite.ask:
        lines.append(f"An admin must then accept each of them: {command_line('member list', invite.group)}")
    return lines


def _print_qr_code(link: str) -> None:
    """Print the link as a QR code, unless that would scroll the link off the screen."""
    code = segno.make(link, error="l")
    width, height = code.symbol_size(border=2)
    screen = shutil.get_terminal_size()
    # Each text row shows two rows of the code.
    if width <= screen.columns and height / 2 + TEXT_ROWS_MAX <= screen.lines:
        code.terminal(sys.stdout, compact=True, border=2)


def print_invites(out: Output, invites: list[Invite]) -> None:
    out.result_table(
        invites,
        ("ID", "CREATED BY", "USES LEFT", "EXPIRES", "GRANTS"),
        [
            (
                invite.id,
                invite.made_by or "an operator",
                invite.uses - invite.used,
                format_time(invite.expires_at) if invite.expires_at else "never",
                _describe_grant(invite),
            )
            for invite in invites
        ],
        empty="There are no such invites.",
    )


def _describe_grant(invite: Invite) -> str:
    if invite.type != "group":
        return f"tracker, used by {invite.node}" if invite.node else invite.type
    role = "reader" if invite.read_only else "member"
    return f"{role}, on request" if invite.ask else role


def print_revoked(out: Output, count: int, revision: int | None) -> None:
    out.result({"invites_revoked": count, "revision": revision}, f"Revoked {format_count(count, 'invite')}.")
