from __future__ import annotations

import sys
import warnings

from cyclopts import App

from trimaran.cached_paths import Caller, find_or_fetch
from trimaran.errors import TrimaranError
from trimaran.formatting import format_count, format_size, format_time
from trimaran.hints import command_line
from trimaran.reports import CachedVersion
from trimaran.rpc.cache import Cache
from trimaran.settings import key_in_environment
from trimaran_cli.commands.common.arguments import Patterns, SharedName, Yes
from trimaran_cli.commands.common.last_copies import note_last_copies
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.commands.common.versions import At, version_at
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.progress import ProgressDisplay

app = App(name="cache", help="Download, list and remove the versions that servers load from the cache.")


@app.command
def path(
    shared: SharedName, /, *, at: At = None, include: Patterns = (), common: CommonOptions = DEFAULTS
) -> None:
    """Print the read-only directory of a version, after downloading it unless it is cached.

    This is `trimaran.cached_path` for servers that take a path. Name GROUP/NAME for the current version, add @N, @TAG or @HASH for another, and /PATH for a part. The directory stays for at least a day. To serve the cache to the group, run `start` first.

    While no tracker is reachable, the newest cached version, or the one that last had the tag, is printed with a warning.

    For example:

        trimaran cache path crew/model@stable
        trimaran cache path crew/model@3 --include '*.safetensors'

    Args:
        include: Download only these files of a folder, as in a .gitignore. May be repeated.
    """
    key, out = key_in_environment(), common.output

    def logged_in() -> CommonOptions:
        if not key:
            return common
        common.client.account.use_key(key)
        return common.reloaded()

    def connect() -> Cache:
        return logged_in().client.cache

    if at is not None:
        shared = version_at(logged_in(), shared, at)
    with warnings.catch_warnings(record=True) as caught, ProgressDisplay(out) as display:
        warnings.simplefilter("always", UserWarning)
        found = find_or_fetch(
            Caller(common, key, connect, connect, is_command=True), shared, include, display.update
        )
    messages = [str(warning.message) for warning in caught if warning.category is UserWarning]
    out.result({"path": found.as_posix(), "warnings": messages}, str(found))
    out.text_note(*messages)


@app.command(name="list")
def list_versions(*, common: CommonOptions = DEFAULTS) -> None:
    """List the versions that `cache path` or `trimaran.cached_path` has downloaded, and the size of unfinished downloads.

    The cache is the directory of the setting `cache_dir`, or else `version-cache` in the home.

    For example:

        trimaran cache list
    """
    cache = common.client.cache
    versions = cache.list()
    first_by_path = {
        version.path: version for version in sorted(versions, key=lambda version: -version.version)
    }
    rows = [
        (
            f"{version.group}/{version.name}@{version.version}",
            _describe_size(version, first_by_path[version.path]),
            format_time(version.used_at),
        )
        for version in versions
    ]
    common.output.result_table(versions, ("NAME", "SIZE", "LAST USED"), rows, empty="No version is cached.")
    _note_unfinished(cache, common)


def _describe_size(version: CachedVersion, original: CachedVersion) -> str:
    if version is not original:
        return f"the files of @{original.version}"
    return format_size(version.size_bytes) + (" (a part)" if version.is_partial else "")


@app.command
def clear(*, in_use: bool = False, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Remove the cached versions that no program is using or has requested in the last day.

    On a terminal, you are asked first if the cache may have the last copy of a version that the group lists.

    For example:

        trimaran cache clear

    Args:
        in_use: Remove all versions, although a running program may still need them.
    """
    cache = common.client.cache
    # A script is never asked, and must be able to clear the cache without a daemon.
    if sys.stdin.isatty() and not yes and cache.list():
        _confirm_last_copies(cache, common, in_use=in_use)
    removed = cache.clear(in_use=in_use)
    common.output.result(removed, f"Removed {format_count(len(removed), 'version')} from the cache.")
    if kept := cache.list():
        common.output.text_note(
            f"Kept {format_count(len(kept), 'version')} in use, or used in the last day. "
            f"To remove all: {command_line('cache clear', in_use=True)}"
        )
    _note_unfinished(cache, common)


def _confirm_last_copies(cache: Cache, common: CommonOptions, *, in_use: bool) -> None:
    try:
        with ProgressDisplay(common.output) as display:
            last = cache.last_copies(in_use=in_use, on_progress=display.update)
    except TrimaranError as error:
        common.output.note(f"No other device can be asked for its copies. {error.message}")
    else:
        if not last:
            return
        note_last_copies(common.output, [f"{item.group}/{item.name}@{item.version}" for item in last])
    confirm("Clear the cache anyway?", yes=False)


def _note_unfinished(cache: Cache, common: CommonOptions) -> None:
    if size_bytes := cache.unfinished_bytes():
        common.output.note(
            f"Unfinished downloads take {format_size(size_bytes)}. A repeated request continues them. A day later, "
            f"the next download removes them, and so does: {command_line('cache clear')}"
        )
