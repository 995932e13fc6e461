from __future__ import annotations

from typing import Annotated

from cyclopts import App, Parameter

from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.reports import AccessKey, Impact
from trimaran.values import parse_time
from trimaran_cli.commands.common.arguments import Duration, GroupName, Yes, check_name
from trimaran_cli.commands.common.impact import dry_run, revoking_keys
from trimaran_cli.common_options import DEFAULTS, CommonOptions

app = App(
    name="key", help="Create, list and revoke access keys, with which servers and CI jobs access a group."
)

KeyName = Annotated[str, Parameter(help="The key's name, such as ci.", validator=check_name)]


@app.command
def create(
    group: GroupName,
    /,
    *,
    name: KeyName,
    write: bool = False,
    expires: Duration | None = None,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create an access key, with which devices download a group's files without an account (admins).

    Put the key in `TRIMARAN_KEY`, or in a file named by `TRIMARAN_KEY_FILE`. One key serves up to 10,000 devices. It is
    revoked when you stop being an admin, change your password, or declare one of your devices lost. The theft
    of a tracker revokes all keys.

    For example:

        trimaran key create crew --name ci --expires 90d

    Args:
        write: Also allow sharing files, and replacing any file.
        expires: The key's lifetime, like 30d. By default it never expires.
    """
    out = common.output
    seconds = None if expires is None else parse_time(expires, "--expires")
    created = common.client.keys.create(group, name, write=write, valid_seconds=seconds)
    until = f" until {format_time(created.expires_at)}" if created.expires_at else ""
    out.result(created, str(created.key))
    out.text_note(
        f"This key grants {'write' if write else 'read'} access to {group}{until}. It is shown only once.",
        f"Put it in TRIMARAN_KEY on any device, and run: {command_line('ls', group)}",
        "It is revoked when you stop being an admin, change your password, or declare one of your devices lost, "
        "and when a tracker is stolen.",
        f"To revoke it: {command_line('key revoke', group, name)}",
    )
    if created.warning:
        out.note(created.warning)


@app.command(name="list")
def list_keys(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List a group's access keys, with the number of devices that use each now and within the last hour (admins).

    For example:

        trimaran key list crew
    """
    keys = common.client.keys.list(group)
    common.output.result_table(
        keys,
        ("NAME", "ACCESS", "CREATED BY", "CREATED", "EXPIRES", "ONLINE", "LAST HOUR"),
        [
            (
                key.name,
                "write" if key.write else "read",
                key.made_by,
                format_time(key.made_at),
                _expiry(key),
                key.running,
                key.devices,
            )
            for key in keys
        ],
        empty=f"{group} has no access keys. To create one: {command_line('key create', group, name='NAME')}",
    )


def _expiry(key: AccessKey) -> str:
    if key.expires_at is None:
        return "never"
    return format_time(key.expires_at) + (" (expired)" if key.is_expired else "")


@app.command
def revoke(group: GroupName, name: KeyName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Revoke an access key (admins). Transfers to its devices stop at once, but downloaded files stay.

    If devices are using the key, the command asks first, and a script must pass `--yes`.

    For example:

        trimaran key revoke crew ci
    """
    out, client = common.output, common.client
    # The list of keys stands in for a dry run, so that an outage cannot skip the confirmation.
    impact = dry_run(out, lambda: Impact(keys=client.keys.list(group)), yes=yes)
    in_use = [key for key in impact.keys if key.name == name and key.running and not key.is_expired]
    with revoking_keys(out, in_use, yes=yes):
        out.result(client.keys.revoke(group, name), f"The key {name} of {group} no longer works.")
