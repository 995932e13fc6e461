from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from cyclopts import Parameter

from trimaran.errors import Exit, usage_error
from trimaran.formatting import format_count, format_duration, format_names, format_rate, format_size
from trimaran.hints import command_line
from trimaran.reports import Discovery, DownloadOptions, DownloadResult, TorrentResult
from trimaran.system.files import STDOUT
from trimaran.system.umask import own_umask
from trimaran.values import (
    Source,
    classify_source,
    exact_pattern,
    parse_path_in_group,
    parse_rate,
    strip_scheme,
)
from trimaran_cli.client import CommandClient, release_daemon
from trimaran_cli.commands.common.arguments import DownloadLimit, LocalPath, Patterns, check_name
from trimaran_cli.commands.common.discovery import NO_DISCOVERY_OPTIONS, DiscoveryOptions
from trimaran_cli.commands.common.several_calls import run_calls
from trimaran_cli.commands.common.versions import At, version_at
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output, peer_label
from trimaran_cli.progress import ProgressDisplay

from .cat import write_to_stdout

CALLS_MAX = 200  # The limit on concurrent downloads. Each needs a thread and a socket.
EXTRA_PATHS_SHOWN_MAX = 20


def get(
    *shared: Annotated[str, Parameter(name="GROUP/NAME", required=True)],
    output: Annotated[LocalPath, Parameter(alias="-o", metavar="DIR")] = Path(),
    group: Annotated[str | None, Parameter(alias="-g", validator=check_name)] = None,
    at: At = None,
    include: Patterns = (),
    limit_download: DownloadLimit = "",
    seed: bool = False,
    replace: bool = False,
    checksum: bool = False,
    discovery: DiscoveryOptions = NO_DISCOVERY_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Download shares from all their peers at once, verifying every byte.

    After an interruption, run the same command again: it downloads only what is missing. A file gets its final name only when
    it is complete. If several downloads fail, the exit code is that of the first.

    A link from `send` needs no account. This device then uploads to other recipients until they are done.

    Magnet links and torrent files use public BitTorrent, where every participant sees this device's address. They need the
    `torrent` extra. In your clone: `pipx install --force '.[torrent]'`. The whole torrent is downloaded, even if the link
    selects files.

    For example:

        trimaran get crew/model.safetensors
        trimaran get crew/dataset@3 --include 'train/*.parquet' --output data
        trimaran get crew/dataset --replace

    Args:
        shared: One or more shared files or folders. GROUP/FOLDER/PATH is one file in a folder. Or a magnet link, or a torrent file.
        output: Download into this folder. With `-`, write to stdout, as `trimaran cat` does.
        group: Share a downloaded torrent with this group.
        include: Download only these files of a folder, as in a .gitignore. May be repeated.
        seed: Keep seeding afterwards: until `stop`, or for a send link until Ctrl-C.
        replace: Update an existing copy. Local changes go to the trash. Added files stay, and are named.
        checksum: Print the SHA-256 of each file, for `sha256sum -c`. The summary then goes to stderr.
    """
    out = common.output
    rate = parse_rate(limit_download) if limit_download else None
    source, *others = {classify_source(name) for name in shared}
    if len(shared) > 1 and (others or source is not Source.IN_GROUP):
        raise usage_error("A link cannot be combined with other downloads.", "Run one command for each link.")
    if group and (source is not Source.TORRENT or output == STDOUT):
        raise usage_error(
            "--group can only be used to download a magnet link or torrent file to disk.", "Remove it."
        )
    if len(shared) > 1 and _is_local_path(shared[-1]) and not any(map(_is_local_path, shared[:-1])):
        raise usage_error(
            f"“{shared[-1]}” does not name a shared file.",
            f"To download into that folder: {command_line('get', *shared[:-1], output=shared[-1])}",
        )
    if source is not Source.IN_GROUP:
        _reject_options("a link", {"--at": at})
    client, shared = common.client, tuple(version_at(common, name, at) for name in shared)
    if output == STDOUT:
        _reject_options(
            "`-o -`",
            {
                "--include": include,
                "--limit-download": rate,
                "--seed": seed,
                "--replace": replace,
                "--checksum": checksum,
            },
        )
        write_to_stdout(client, shared, discovery.to_discovery, has_bar=not out.quiet)
        return Exit.DONE
    if source is Source.SEND_LINK:
        choices = DownloadOptions(
            only=include,
            replace=replace,
            checksum=checksum,
            down_bytes_per_second=rate,
            umask=own_umask(),
        )
        _receive(client, shared[0], output, choices, discovery.to_discovery, out, seed=seed)
        return Exit.DONE
    if source is Source.TORRENT:
        _reject_options(
            "magnet links and torrent files",
            {
                "--include": include,
                "--replace": replace,
                "--checksum": checksum,
                "--seed without --group": seed and not group,
            },
        )
        _get_torrent(client, shared[0], output, rate, group, out)
        exit_code: int = Exit.DONE
    else:
        selected = _selected(shared, include)
        with ProgressDisplay(out) as display:
            calls = [
                partial(
                    client.get,
                    name,
                    output,
                    include=patterns,
                    replace=replace,
                    checksum=checksum,
                    down_bytes_per_second=rate,
                    on_progress=display.update,
                )
                for name, patterns in selected.items()
            ]
            exit_code = run_calls(
                client, calls, partial(_print_report, out), out, display, calls_max=CALLS_MAX
            )
        for argument in shared if not exit_code else ():
            # The paths of one share are one download, which succeeds if any of them exists.
            _, name, path = parse_path_in_group(strip_scheme(argument))
            if path and len(shared) > 1 and not os.path.lexists(output / name.partition("@")[0] / path):
                client.files.stat(strip_scheme(argument))
        if exit_code and shared[0].lower().endswith(".torrent") and Path(shared[0]).is_file():
            out.note(f"If you mean the torrent file: {command_line('get', f'./{shared[0]}')}")
        if not seed and exit_code == Exit.DONE:
            # An idle daemon would be asked to exit after this command anyway. A busy one stays, and seeds.
            homes = {client.home_for_group(name.partition("/")[0]) for name in selected}
            if any(release_daemon(home) for home in homes):
                out.note(
                    f"This device is not seeding. To let others download from it: {command_line('start')}"
                )
    if seed and exit_code == Exit.DONE:
        client.start(on_note=out.note)
        out.note(f"The daemon keeps seeding. To stop it: {command_line('stop')}")
    return exit_code


def _is_local_path(argument: str) -> bool:
    """Return whether an argument looks like the destination of `cp`, and not like GROUP/NAME."""
    return "/" not in argument.rstrip("/") or argument.startswith(("/", "./", "../"))


def _reject_options(usage: str, options: dict[str, object]) -> None:
    """Raise `UsageError` for the first of these options that is set."""
    for option, value in options.items():
        if value:
            raise usage_error(f"{option} cannot be used with {usage}.", "Remove it.")


def _selected(shared: Sequence[str], include: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    """Merge the arguments into include patterns by GROUP/NAME. An empty tuple selects the whole share."""
    selected: dict[str, tuple[str, ...]] = {}
    whole = set()
    for argument in shared:
        group, name, path = parse_path_in_group(strip_scheme(argument))
        patterns = (exact_pattern(path),) if path else include
        key = f"{group}/{name}"
        if not patterns:
            whole.add(key)
        selected[key] = () if key in whole else (*selected.get(key, ()), *patterns)
    return selected


def _receive(
    client: CommandClient,
    link: str,
    to: Path,
    choices: DownloadOptions,
    discovery: Discovery,
    out: Output,
    *,
    seed: bool,
) -> None:
    """Download a send link, print the result as soon as it is complete, and keep uploading to other recipients."""
    reports: list[DownloadResult] = []

    def on_ready(report: DownloadResult) -> None:
        display.close()
        _print_report(out, report)
        reports.append(report)

    try:
        with ProgressDisplay(out) as display:
            client.receive(
                link,
                to,
                choices,
                seed=seed,
                discovery=discovery,
                on_ready=on_ready,
                on_progress=display.update,
                on_note=out.note,
            )
    except KeyboardInterrupt:
        if not reports:  # Once the download is complete, Ctrl-C only stops the seeding.
            raise


def _get_torrent(
    client: CommandClient, source: str, to: Path, rate: int | None, group: str | None, out: Output
) -> None:
    """Download a magnet link or torrent file. With a group, share it there when it is complete."""
    if group:
        client.files.shares(group)  # Fail before the download if the user is not a member.
    out.note("BitTorrent is public: every peer in this swarm can see this device's address.")
    with ProgressDisplay(out) as display:
        report = client.get_torrent(source, to, down_bytes_per_second=rate or 0, on_progress=display.update)
    document = msgspec.to_builtins(report)
    lines = [_summary(report)]
    if group:
        out.note(
            f"{report.path} is complete. If sharing it fails, use: {command_line('share', 'PATH', group=group)}"
        )
        with ProgressDisplay(out) as display:
            shared = client.share(report.path, group, on_progress=display.update)
        document |= {"group": shared.group, "name": shared.name, "manifest_id": shared.manifest_id}
        when = " when a tracker is reachable" if shared.is_waiting else ""
        lines.append(f"  shared as {shared.group}/{shared.name}{when}")
    out.result(document, lines)


def _summary(report: DownloadResult | TorrentResult) -> str:
    return f"{report.path}: {format_size(report.size_bytes)}, verified, in {format_duration(report.seconds)}"


def _print_report(out: Output, report: DownloadResult) -> None:
    document = msgspec.to_builtins(report)
    for field in ("sha256", "checksums", "is_own_copy", "trash_path"):
        if not getattr(report, field):
            del document[field]
    lines = [_summary(report)]
    if report.is_own_copy and report.group:
        sharing = command_line("share", report.path, group=report.group)
        lines.append(f"  It was already present, and is not seeded. To seed it: {sharing}")
    if report.trashed:
        yours = (
            f", with your changes to {format_names(report.trashed_changes)}" if report.trashed_changes else ""
        )
        listing = command_line("trash list", report.path)
        lines.append(f"  {format_count(report.trashed, 'file')} went to the trash{yours}. To list: {listing}")
    if report.unsafe_paths:
        lines.append(
            f"  Warning: {format_names(report.unsafe_paths)} can make other programs run code. Review it first."
        )
    if report.outdated_files:
        whole = command_line("get", f"{report.group}/{report.name}", replace=True)
        lines.append(
            f"  The folder has {format_count(report.outdated_files, 'file')} of another version. To update all: {whole}"
        )
    if report.withdrawn_files:
        lines.append(f"  Warning: it lacks {format_count(report.withdrawn_files, 'purged file')}.")
    if report.extra_paths:
        lines.append(
            f"  Warning: the folder also has {format_count(len(report.extra_paths), 'path')} that the version lacks:"
        )
        lines += [f"    {path}" for path in report.extra_paths[:EXTRA_PATHS_SHOWN_MAX]]
        if len(report.extra_paths) > EXTRA_PATHS_SHOWN_MAX:
            lines.append("    To list all, add --json.")
    if report.received_bytes and report.seconds > 0:
        rate = format_rate(report.received_bytes / report.seconds)
        lines.append(f"  received {format_size(report.received_bytes)} at {rate}")
    if report.reused_bytes:
        lines.append(f"  reused {format_size(report.reused_bytes)} from files on this device")
    for source in sorted(report.sources, key=lambda source: -source.bytes):
        percentage = f"{source.bytes / max(1, report.received_bytes):.0%}"
        # The peers of a send link have no accounts, so only their addresses mean anything to the user.
        sender = source.address if source.address and not report.group else peer_label(source)
        lines.append(
            f"  from {sender}: {format_size(source.bytes)} ({percentage}), "
            f"{format_count(source.pieces, 'piece')}, {source.path}"
        )
    if checksums := {"": report.sha256} if report.sha256 else report.checksums:
        out.text_note(*lines)
        out.result(document, partial(_print_checksums, Path(report.path), checksums))
    else:
        out.result(document, lines)


def _print_checksums(root: Path, checksums: dict[str, str]) -> None:
    """Print lines that `sha256sum -c` can check in the working directory."""
    with suppress(ValueError, OSError):
        root = root.relative_to(Path.cwd())
    for path, checksum in checksums.items():
        name = (root / path).as_posix()
        name = "./-" if name == "-" else name  # `sha256sum` would read stdin.
        # The names of a share have no control characters, and any other escape would name another file.
        escaped = name.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r")
        prefix = "" if escaped == name else "\\"
        sys.stdout.buffer.write(os.fsencode(f"{prefix}{checksum}  {escaped}\n"))
    sys.stdout.buffer.flush()
