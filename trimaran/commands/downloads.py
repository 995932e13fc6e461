"""Downloads and shares of this peer: listing, pausing, resuming, cancelling and verifying them.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from peer.api import Exit, PeerSession, PsRow, State, TrimaranError
from state_machine.hints import command_line
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import current_revision, peer_session
from trimaran.formatting import format_rate, format_size
from trimaran.output import Output
from trimaran.progress import ProgressDisplay
from trimaran.values import parse_shared_name

from .arguments import SharedName, Yes
from .questions import confirm

WATCH_SECONDS = 1.0
CLEAR_SCREEN = "\x1b[H\x1b[J"
_RUNNING = frozenset({State.HASHING, State.DOWNLOADING, State.VERIFYING})


async def ps(
    *,
    watch: Annotated[bool, Parameter(help="Print it again whenever it changes, until Ctrl-C.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the downloads and shares of this peer.

    [D] is running. [C] is complete, and is shared while the peer runs. For other states, the reason is printed below
    the list. If there are several versions of one file, the list shows the beginning of each manifest's id, and the
    path of each is printed below.
    """
    out = Output.of(common)
    # Ctrl-C is the usual end of watching, so it is no error.
    with suppress(asyncio.CancelledError) if watch else nullcontext():
        await _print_changes(out, common, watch=watch)


async def _print_changes(out: Output, common: CommonOptions, *, watch: bool) -> None:
    """Print the list; with `watch`, again whenever it has changed."""
    printed: list[PsRow] | None = None
    async with peer_session(common) as session:
        while watch or printed is None:
            rows = await session.ps()
            if rows != printed:
                if watch and sys.stdout.isatty() and not out.json:
                    print(CLEAR_SCREEN, end="")
                out.answer(rows, partial(print_rows, out, rows))
                printed = rows
            if watch:
                await asyncio.sleep(WATCH_SECONDS)


async def pause(shared: SharedName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Pause a download. Complete pieces are kept, and stay shared."""
    await _change(common, shared, "paused", lambda session, group, name: session.pause(group, name))


async def resume(shared: SharedName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Resume a paused download."""
    await _change(common, shared, "resumed", lambda session, group, name: session.resume(group, name))


async def cancel(shared: SharedName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Cancel a download, and delete its unfinished file."""
    parse_shared_name(shared)  # a wrong name needs no question
    confirm(f"Cancel {shared}, and delete what has arrived of it?", yes=yes)
    await _change(common, shared, "cancelled", lambda session, group, name: session.cancel(group, name))


async def verify(shared: SharedName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Read a share or download again, and check every piece. The exit code is 8 if the content has changed."""
    group, name = parse_shared_name(shared)
    out = Output.of(common)
    async with peer_session(common) as session:
        with ProgressDisplay(out) as display:
            row = await session.verify(group, name, display.update)
    if row.state in (State.CHANGED, State.MISSING, State.FAILED):
        raise TrimaranError(
            f"{shared} has changed on this machine: {row.reason or row.state.value}.",
            exit_code=Exit.INTEGRITY,
            code="integrity",
            hint="If you changed it on purpose, share it again. If not, download it with --replace: only wrong pieces "
            "are downloaded.",
        )
    out.answer(row, f"{shared}: {format_size(row.done_bytes)} of {format_size(row.size_bytes)} verified")


async def _change(
    common: CommonOptions,
    shared: str,
    new_state: str,
    change: Callable[[PeerSession, str, str], Awaitable[None]],
) -> None:
    group, name = parse_shared_name(shared)
    async with peer_session(common) as session:
        _, revision = await asyncio.gather(change(session, group, name), current_revision(common))
    Output.of(common).answer({"revision": revision}, f"{shared} is {new_state}.")


def print_rows(out: Output, rows: list[PsRow]) -> None:
    """Print the list for people."""
    versions = Counter((row.group, row.name) for row in rows)
    repeated = [row for row in rows if versions[row.group, row.name] > 1]

    def name_of(row: PsRow) -> str:
        return f"{row.group}/{row.name}" + (f" ({row.manifest_id[:8]})" if row in repeated else "")

    out.table(
        ("STATE", "NAME", "DONE", "SIZE", "DOWN", "UP", "SENT", "PEERS"),
        [
            (
                _state_label(row.state),
                name_of(row),
                f"{100 * row.done_bytes // row.size_bytes if row.size_bytes else 100}%",
                format_size(row.size_bytes),
                format_rate(row.rate_bytes_per_second),
                format_rate(row.upload_bytes_per_second),
                format_size(row.uploaded_bytes),
                row.peers,
            )
            for row in rows
        ],
        empty="This peer has no downloads and no shares.",
    )
    reasons = [f"{name_of(row)}: {row.reason}" for row in rows if row.reason]
    reasons += [new_version_line(row) for row in rows if row.has_new_version]
    if reasons:
        out.lines("", *reasons)
    for reachability in {row.reachability for row in rows if row.reachability}:
        out.lines("", reachability)
    if repeated:
        out.lines(
            "",
            f"Some files have several versions. To see which one the group has: {command_line('info', 'GROUP/NAME')}",
        )
        out.table(("VERSION", "PATH"), [(name_of(row), row.path) for row in repeated], empty="")


def new_version_line(row: PsRow) -> str:
    shared = f"{row.group}/{row.name}"
    command = command_line("get", shared, replace=True, output=Path(row.path).parent)
    return f"{shared} has a new version. To get it: {command}"


def _state_label(state: State) -> str:
    if state in _RUNNING:
        return "[D]"
    return "[C]" if state is State.COMPLETE else f"[{state.value}]"
