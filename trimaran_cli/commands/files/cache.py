from __future__ import annotations

from cyclopts import App

from trimaran.formatting import format_count, format_size, format_time
from trimaran.hints import command_line
from trimaran_cli.common_options import DEFAULTS, CommonOptions

app = App(name="cache", help="List and remove the versions that Python programs have cached.")


@app.command(name="list")
def list_versions(*, common: CommonOptions = DEFAULTS) -> None:
    """List the versions that `trimaran.cached_path` has downloaded.

    The cache is the directory of the setting `cache_dir`, or else `version-cache` in the home.

    For example:

        trimaran cache list
    """
    versions = common.client.cache.list()
    rows = [
        (
            f"{version.group}/{version.name}@{version.version}",
            format_size(version.size_bytes) + (" (a part)" if version.is_partial else ""),
            format_time(version.used_at),
        )
        for version in versions
    ]
    common.output.result_table(versions, ("NAME", "SIZE", "LAST USED"), rows, empty="The cache is empty.")


@app.command
def clear(*, in_use: bool = False, common: CommonOptions = DEFAULTS) -> None:
    """Remove the cached versions that were not used in the last day.

    For example:

        trimaran cache clear

    Args:
        in_use: Remove all versions, although a running program may still need them.
    """
    cache = common.client.cache
    removed = cache.clear(in_use=in_use)
    common.output.result(removed, f"Removed {format_count(len(removed), 'version')} from the cache.")
    if kept := cache.list():
        common.output.text_note(
            f"Kept {format_count(len(kept), 'version')} used in the last day. "
            f"To remove all: {command_line('cache clear', in_use=True)}"
        )
