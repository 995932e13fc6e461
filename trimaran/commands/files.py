"""Files of a group: sharing, listing and downloading them.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec
from cyclopts import Parameter

from cluster.client.errors import TrackerError
from peer.api import Exit
from peer.patterns import pattern_of
from state_machine.hints import command_line, shell_line
from trimaran.common_options import DEFAULTS, CommonOptions, peer_settings
from trimaran.connections import peer_session, serve_until_stopped, signed_in
from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_size
from trimaran.output import Output
from trimaran.progress import ProgressDisplay
from trimaran.values import parse_path_in_group, parse_shared_name

from .arguments import (
    Advertise,
    DownloadLimit,
    Listen,
    SharedName,
    UploadLimit,
    Yes,
    check_name,
    check_not_empty,
)
from .downloading import download
from .links.fallback import fallback_session
from .links.meeting import NO_MEETING_OPTIONS, MeetingOptions
from .links.sources import GetOptions, Source, find_source
from .questions import confirm

GROUP_SECONDS_MAX = 3.0  # how long `share` looks for its group before it goes on


async def share(
    path: Annotated[str, Parameter(help="A file or a folder.", validator=check_not_empty)],
    /,
    *,
    group: Annotated[
        str, Parameter(name=["--group", "-g"], help="The group that gets it.", validator=check_name)
    ],
    name: Annotated[
        str | None, Parameter(help="Its name in the group; else its own name.", validator=check_not_empty)
    ] = None,
    replace: Annotated[
        bool, Parameter(help="Replace different content that is shared under this name.")
    ] = False,
    exclude: Annotated[
        tuple[str, ...],
        Parameter(
            metavar="PATTERN", help="Leave out these files of a folder, as in a .gitignore. May be repeated."
        ),
    ] = (),
    all_files: Annotated[
        bool | None, Parameter(name="--all", negative="--no-all", help="Share files that look secret, too.")
    ] = None,
    watch: Annotated[
        bool | None,
        Parameter(
            negative="--no-watch",
            help="Share it again whenever it has changed and then been quiet for a while.",
        ),
    ] = None,
    algorithm: Annotated[
        str, Parameter(help="The hash algorithm for pieces: sha256 (default) or blake3.")
    ] = "",
    listen: Listen = "",
    advertise: Advertise = "",
    up: UploadLimit = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Share a file or a folder with a group.

    If `trimaran peer run` runs in this home, it serves the file, and this command ends at once. Otherwise this command
    serves the file until Ctrl-C. If the group already has the same content under this name, this peer becomes one more
    seeder. A group that does not exist yet is created; if you have other groups, you are asked first.

    Files that editors and systems leave behind in folders (`.DS_Store`, `Thumbs.db`, `.~lock.*#`, `*.swp`) are left out;
    `--exclude '!NAME'` takes them again. If a folder has files that look secret (`.env`, `.ssh`, `.git`, private keys,
    files that only you may read), they are named, and nothing is shared without `--all`.

    A new version keeps the name and the options of the earlier one, and the command says which. `--exclude` adds to the
    patterns. To take a choice back, use `--exclude '!PATTERN'`, `--no-all` or `--no-watch`.

    A symbolic link in a folder is shared as the file that it points to. A file outside the folder is shared only if
    all users of this machine may read it.
    """
    out = Output.of(common)
    settings = peer_settings(common, listen=listen, advertise=advertise, up=up, algorithm=algorithm)
    async with peer_session(common, settings) as session:
        Path(path).expanduser().stat()  # a mistyped path must create no group
        await _create_if_missing(common, group, yes=yes)
        with ProgressDisplay(out) as display:
            report = await session.share(
                Path(path).expanduser(),
                group,
                name,
                replace=replace,
                algorithm=algorithm or None,
                exclude=exclude,
                takes_secrets=all_files,
                watch=watch,
                on_progress=display.update,
            )
        size = f"{format_count(report.files, 'file')}, {format_size(report.size_bytes)}"
        out.answer(report, f"Sharing {report.group}/{report.name}: {size}.")
        if report.kept:
            out.note(f"Kept from the earlier version: {shell_line(*report.kept)}")
        if report.left_out:
            out.note(f"Left out by patterns: {format_count(report.left_out, 'name')}.")
        if session.is_peer_run:
            out.note("The running peer serves it.")
            return
        if session.is_remote:
            out.note("Another command in this home serves it. When that command ends, this one continues.")
        out.note(f"Serving until Ctrl-C. To serve in the background, run: {command_line('start')}")
        await serve_until_stopped(session)


async def _create_if_missing(common: CommonOptions, group: str, *, yes: bool) -> None:
    """Create the group if there is none with this name. A user who has other groups may have mistyped, and is asked."""
    async with signed_in(common) as account:
        try:
            await account.trackers.within(GROUP_SECONDS_MAX).show_group(group)
        except TrackerError as error:
            if error.code != "not-found":
                return  # sharing itself says what is wrong
            if mine := [each.name for each in (await account.trackers.list_own_groups()).groups if each.role]:
                closest = ", ".join(difflib.get_close_matches(group, mine, n=5, cutoff=0))
                confirm(f"There is no group {group}. You are in: {closest}. Create {group}?", yes=yes)
            await account.write(("create", group), lambda key: account.trackers.create_group(group, key=key))
            Output.of(common).note(f"There was no group {group}, so it is created. You own it.")


async def unshare(shared: SharedName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Stop sharing a file from this peer. No copy is deleted.

    With only the name of a group that was deleted, or that you are no member of any more, remove all of its shares and
    unfinished downloads from this peer, and stop following it.
    """
    if shared and "/" not in shared:
        confirm(f"Remove all of {shared} from this peer, and delete its unfinished downloads?", yes=yes)
        async with peer_session(common) as session:
            count = await session.forget_group(shared)
        Output.of(common).answer(
            {"removed": count}, f"Removed {format_count(count, 'row')} of {shared}. The files stay."
        )
        return
    group, name = parse_shared_name(shared)
    async with peer_session(common) as session:
        revision = await session.unshare(group, name)
    Output.of(common).answer({"revision": revision}, f"{shared} is no longer shared from this peer.")


async def remove(shared: SharedName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Remove a shared file from its group. No copy is deleted.

    The user who shared the file may do this, and so may the group's admins.
    """
    group, name = parse_shared_name(shared)
    confirm(f"Remove {shared} from the group, for all members?", yes=yes)
    async with signed_in(common) as account:
        done = await account.write(
            ("remove", group, name), lambda key: account.trackers.remove_file(group, name, key=key)
        )
    Output.of(common).answer({"revision": done.revision}, f"{shared} is removed from the group.")


async def files(
    group: Annotated[
        str,
        Parameter(
            help="A group; or GROUP/FOLDER, a shared folder.",
            validator=lambda kind, given: check_name(kind, given.partition("/")[0]),
        ),
    ],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the files of a group, with their seeders and leechers.

    With GROUP/FOLDER, list the files in a shared folder.
    """
    if "/" in group:
        await _list_folder(group, common)
        return
    async with signed_in(common) as account:
        files = (await account.trackers.list_files(group)).files
    out = Output.of(common)
    rows = [
        (
            file.name,
            file.kind,
            format_size(file.size_bytes),
            file.pieces,
            file.seeders,
            file.leechers,
            file.shared_by,
        )
        for file in files
    ]
    out.answer(
        files,
        lambda: out.table(
            ("NAME", "KIND", "SIZE", "PIECES", "SEEDERS", "LEECHERS", "SHARED BY"),
            rows,
            empty=f"{group} has no files yet. To share one: {command_line('share', 'PATH', group=group)}",
        ),
    )


async def _list_folder(shared: str, common: CommonOptions) -> None:
    group, name, path = parse_path_in_group(shared)
    async with peer_session(common) as session:
        listed = await session.list_folder(group, name)
    if path:
        listed = [file for file in listed if f"{file.path}/".startswith(f"{path}/")]
    out = Output.of(common)

    def print_for_people() -> None:
        out.table(
            ("SIZE", "NAME"),
            [(format_size(file.size_bytes), file.path) for file in listed],
            empty=f"{shared} has no files.",
        )
        if listed:
            out.note(f"To download some of them: {command_line('get', f'{group}/{name}/PATH')}")

    out.answer(listed, print_for_people)


async def info(shared: SharedName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Show a shared file and the peers that have it."""
    group, name = parse_shared_name(shared)
    async with signed_in(common) as account:
        file = (await account.trackers.show_file(group, name)).file
        peers = (await account.trackers.show_swarm(group, name)).peers
    out = Output.of(common)

    def print_for_people() -> None:
        pieces = f"{format_count(file.pieces, 'piece')} of {format_size(file.piece_bytes)}"
        out.lines(
            f"{file.group}/{file.name}  ({file.kind}, shared by {file.shared_by})",
            f"{format_size(file.size_bytes)} in {pieces}, {file.algorithm}",
            f"manifest {file.manifest_id}",
        )
        out.table(
            ("PEER", "USER", "PIECES", "COMPLETE"),
            [(peer.peer_id[:12], peer.user, peer.pieces, "yes" if peer.complete else "no") for peer in peers],
            empty="At the moment no peer has it.",
        )

    out.answer(msgspec.to_builtins(file) | {"peers": peers}, print_for_people)


async def get(
    *shared: Annotated[
        str,
        Parameter(
            name="GROUP/NAME",
            required=True,
            help="One or more shared files or folders. GROUP/FOLDER/PATH is one file in a folder. Or a magnet link, or a "
            "torrent file.",
        ),
    ],
    output: Annotated[
        str, Parameter(name=["--output", "-o"], metavar="DIR", help="Download into this folder.")
    ] = ".",
    group: Annotated[
        str | None,
        Parameter(
            name=["--group", "-g"],
            help="Share what a magnet link or torrent file brought in this group.",
            validator=check_name,
        ),
    ] = None,
    only: Annotated[
        tuple[str, ...],
        Parameter(
            metavar="PATTERN",
            help="Download only these files of a folder, as in a .gitignore. May be repeated.",
        ),
    ] = (),
    down: DownloadLimit = "",
    seed: Annotated[bool, Parameter(help="When complete, go on sharing until Ctrl-C.")] = False,
    replace: Annotated[
        bool,
        Parameter(help="Replace what is in the folder under this name. Changes of yours are kept beside it."),
    ] = False,
    checksum: Annotated[bool, Parameter(help="Print the SHA-256 of the whole file, too.")] = False,
    listen: Listen = "",
    advertise: Advertise = "",
    up: UploadLimit = "",
    without_trackers: Annotated[
        bool, Parameter(help="The trackers are lost: download from members who run `trimaran group serve`.")
    ] = False,
    meeting: MeetingOptions = NO_MEETING_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Download shared files, each from all its peers at once. Every piece is verified.

    After any interruption, run the same command again: it downloads only what is missing. A file gets its name when it
    is complete. If several downloads fail, the exit code is that of the first.

    Files from a folder get the same place in a folder of its name. To complete that folder, download it as a whole.

    With a link that `trimaran send` made, download its file, without an account. Then pass it on until nobody downloads
    from this peer any more.

    Magnet links and torrent files are downloaded by BitTorrent, which is public: everyone who takes part sees this
    machine's address. They need the extra `torrent`. In your clone: `pipx install --force '.[torrent]'`.
    """
    source = find_source(shared)
    if source is not Source.IN_GROUP:
        options = GetOptions(
            output=output, group=group, only=only, down=down, seed=seed, replace=replace, checksum=checksum,
            listen=listen, advertise=advertise, up=up, meeting=meeting, common=common,
        )  # fmt: skip
        if source is Source.FILE_LINK:
            from .links.receive import get_by_link

            return await get_by_link(shared[0], options)
        from .links.torrents import get_torrent

        await get_torrent(shared[0], options)
        return Exit.DONE
    out = Output.of(common)
    names = _selected(shared, only)
    if without_trackers:
        first, *others = {each for each, _ in names}
        if others or seed:
            raise usage_error(
                "Without trackers, a command downloads from one group, and then ends.",
                f"To go on sharing: {command_line('group serve', first)}",
            )
        opening = fallback_session(common, peer_settings(common, up=up), first, meeting)
    else:
        opening = peer_session(common, peer_settings(common, listen=listen, advertise=advertise, up=up))
    async with opening as session:
        exit_code = await download(
            session, names, output=output, down=down, replace=replace, checksum=checksum, out=out
        )
        if seed and not session.is_peer_run and exit_code == Exit.DONE:
            out.note("Complete. Sharing until Ctrl-C.")
            await serve_until_stopped(session)
        return exit_code


def _selected(shared: Sequence[str], only: tuple[str, ...]) -> dict[tuple[str, str], tuple[str, ...]]:
    """Return the patterns for the files to take, by group and name; no patterns for all files."""
    selected: dict[tuple[str, str], tuple[str, ...]] = {}
    whole = set()
    for each in shared:
        group, name, path = parse_path_in_group(each)
        patterns = (pattern_of(path),) if path else only
        if not patterns:
            whole.add((group, name))
        selected[group, name] = (
            () if (group, name) in whole else (*selected.get((group, name), ()), *patterns)
        )
    return selected
