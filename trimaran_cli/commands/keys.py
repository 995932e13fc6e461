"""Access keys: making, listing and revoking them. `cli/main.py` signs in with one."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Annotated

from cyclopts import App, Parameter

from state_machine.names import is_key_user
from trimaran.errors import TrimaranError, UnavailableError, usage_error
from trimaran.formatting import format_count, format_names, format_time
from trimaran.hints import command_line
from trimaran.reports import AccessKey, Consequences, SourceReport, SwarmPeer
from trimaran.values import parse_time
from trimaran_cli.client import CommandClient
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

from .arguments import GroupName, Yes, check_name
from .questions import confirm

app = App(name="key", help="Create, list and revoke access keys, with which computers sign in to a group.")

KeyName = Annotated[str, Parameter(help="The key's name, such as ci.", validator=check_name)]


@app.command
def create(
    group: GroupName,
    /,
    *,
    name: KeyName,
    write: Annotated[bool, Parameter(help="Let it share files, and new versions of any file.")] = False,
    valid: Annotated[
        str | None, Parameter(name="--for", metavar="TIME", help="How long it works, like 30d (for good).")
    ] = None,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make an access key, with which computers download the files of a group (admins).

    A computer needs nothing else: put the key into the variable `TRIMARAN_KEY`, or into a file that `TRIMARAN_KEY_FILE`
    names. One key serves up to 10,000 computers. It ends when you are no longer an admin, change your password, or remove
    one of your computers.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        seconds = None if valid is None else parse_time(valid, "--for")
        made = client.keys.create(group, name, write=write, valid_seconds=seconds)
    until = f", until {format_time(made.expires_at)}" if made.expires_at else ""
    out.answer(
        made,
        lambda: out.lines(
            f"This key {'reads and writes' if write else 'reads'} the files of {group}{until}. It is shown only now:",
            "",
            f"  {made.key}",
            "",
            f"Put it into TRIMARAN_KEY on any computer, and type there: {command_line('ls', group)}",
            "It ends when you are no longer an admin, change your password, or remove one of your computers.",
            f"To take it back: {command_line('key revoke', group, name)}",
        ),
    )
    if made.warning:
        out.note(made.warning)


@app.command(name="list")
def list_keys(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the access keys of a group, and how many computers have used each within the last hour (admins).

    RUNNING counts those that run with it now. When a fleet has changed to a new key, the old one shows 0.
    """
    with CommandClient(common) as client:
        keys = client.keys.list(group)
    Output.of(common).answer_table(
        keys,
        ("NAME", "MAY", "MADE BY", "SINCE", "UNTIL", "RUNNING", "LAST HOUR"),
        [
            (
                key.name,
                "write" if key.write else "read",
                key.made_by,
                format_time(key.made_at),
                format_time(key.expires_at) + " (expired)" * key.is_expired if key.expires_at else "-",
                key.running,
                key.computers,
            )
            for key in keys
        ],
        empty=f"{group} has no access key. To make one: {command_line('key create', group, name='NAME')}",
    )


@app.command
def revoke(group: GroupName, name: KeyName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """End an access key (admins). Transfers to its computers end at once. What they have downloaded stays.

    If computers run with it, it asks first. Without a terminal it then needs `--yes`.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        ending = []
        with _unless_refused(yes=yes):
            ending = [key for key in client.keys.list(group) if key.name == name and not key.is_expired]
        with ending_keys(out, ending, yes=yes):
            out.answer(client.keys.revoke(group, name), f"The key {name} to {group} no longer works.")


def foresee(out: Output, ask: Callable[[], Consequences], *, yes: bool) -> Consequences:
    """Return what an act would end, and name the last copies that it would cost."""
    found = Consequences(links=0, keys=[], keepers=[], last_copies=[])
    with _unless_refused(yes=yes):
        found = ask()
    for sentence in () if out.json else found.last_copies:
        out.note(sentence)
    return found


@contextmanager
def _unless_refused(*, yes: bool) -> Iterator[None]:
    try:
        yield
    except UnavailableError:
        if not yes:
            raise  # else a short outage would spare the question
    except TrimaranError:
        pass  # the command itself says what is wrong


@contextmanager
def ending_keys(out: Output, keys: list[AccessKey], *, yes: bool, question: str = "") -> Iterator[None]:
    """Surround an act that ends these keys: ask before it, and say after it what was cut off.

    `question` is asked even if no computer runs. A fleet is too costly to lose by a script, so that needs `--yes`.
    """
    running = sum(key.running for key in keys)
    names = format_names([f"{key.name} of {key.group} ({key.running} running)" for key in keys], shown=10)
    subject = f"access key{'s' * (len(keys) > 1)} {names}"
    computers = format_count(running, "computer")
    if running and not yes and not sys.stdin.isatty():
        raise usage_error(
            f"This would end the {subject}, and cut off {computers}. Nothing was done.",
            "To cut them off, add --yes. Or first give them another key that stays: "
            + command_line("key create", keys[0].group, name="NAME"),
            code="keys-in-use",
        )
    if running:
        confirm(f"This ends the {subject}, and cuts off {computers}. {question or 'Go on?'}", yes=yes)
    elif question:
        confirm(f"This ends the {subject}. {question}" if keys else question, yes=yes)
    yield
    if keys:
        cut_off = f" That cut off {computers}, which `rollout` no longer counts." * bool(running)
        out.note(f"This has ended the {subject}.{cut_off}")


def peer_label(peer: SourceReport | SwarmPeer) -> str:
    """A key has many computers, so each is named as in `rollout`."""
    if is_key_user(peer.user):
        return f"{peer.user}/{peer.computer or peer.peer_id[:12]}"
    return peer.user or peer.peer_id[:12]
