"""The `mount` command. `trimaran_cli.mount` has the file system."""

from __future__ import annotations

import functools
import shutil
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trimaran.client import Client
from trimaran.errors import UnfinishedError, usage_error
from trimaran.extras import install_command
from trimaran.hints import shell_line
from trimaran.system.features import require_feature
from trimaran.system.mounts import own_mount_point
from trimaran.system.paths import real_path
from trimaran.values import parse_path_in_group, strip_scheme
from trimaran_cli.commands.common.arguments import LocalPath
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.mount.tree import MountedTree


def mount(
    shared: Annotated[str, Parameter(name="GROUP[/NAME[@VERSION]]")],
    directory: Annotated[LocalPath, Parameter(name="DIRECTORY")],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Show a group or a share as a read-only directory, and fetch only what is read.

    The command runs until Ctrl-C, and then unmounts. So do `stop`, `logout` and the loss of access. Only you can read
    the mount. It needs Linux, and the `mount` extra.

    With a version, the mount never changes. Otherwise it follows new versions, and an open file keeps its content.
    A read fails with an I/O error if no device has sent the bytes for a minute, and this command prints why.

    For example:

        trimaran mount crew ~/Crew
        trimaran mount crew/dataset@2 data

    Args:
        shared: A group, a share, or one version of it, by its number, tag or hash.
        directory: An empty directory. It is created if necessary.
    """
    require_feature("mounts")
    _require_fuse()
    from trimaran_cli.mount.session import serve  # noqa: PLC0415 - it needs the extra

    client, out = common.client, common.output
    tree = _tree_of(client, strip_scheme(shared).rstrip("/"))
    directory = _prepare_directory(client, directory)

    @functools.lru_cache  # A program may repeat a failing read many times.
    def report(path: str, message: str) -> None:
        out.note(f"{directory / path}: {message}")

    def on_mounted() -> None:
        out.result(
            {"mounted": shared, "directory": directory.as_posix()}, f"Mounted {shared} at {directory}."
        )
        out.note("To unmount it, press Ctrl-C.")

    try:
        serve(client, tree, directory, on_mounted, lambda path, error: report(path, error.message))
    except KeyboardInterrupt:
        pass
    except UnfinishedError as error:
        if error.code != "peer-stopped":
            raise
        out.note(f"Unmounted {directory}, because the daemon was stopped.")


def _require_fuse() -> None:
    if not (find_spec("pyfuse3") and shutil.which("fusermount3")):
        raise usage_error(
            "A mount needs FUSE 3, and the extra `mount`, which is compiled for it.",
            "On Debian or Ubuntu, run `sudo apt install fuse3 libfuse3-dev pkg-config gcc python3-dev`, and then: "
            + install_command("mount"),
            code="no-fuse",
        )


def _tree_of(client: Client, shared: str) -> MountedTree:
    if "/" not in shared:
        return MountedTree(client, shared, None, is_pinned=False)
    group, typed, path = parse_path_in_group(shared)
    if path:
        raise usage_error(
            "A mount shows a whole group or share.", f"Mount {group}/{typed}, and open {path} in it."
        )
    top = client.files.stat(shared)
    return MountedTree(client, top.group, top, is_pinned=typed != top.name)


def _prepare_directory(client: Client, directory: Path) -> Path:
    """Return the real path of an empty directory. A mount must hide no files, and must not pass for a synced folder."""
    directory = Path(real_path(directory))
    if point := own_mount_point(directory):
        raise usage_error(
            f"{point} is already a mount.", f"To unmount it: {shell_line('fusermount3', '-uz', point)}"
        )
    for folder in client.sync.list():
        if Path(folder.folder).is_relative_to(directory) or directory.is_relative_to(folder.folder):
            raise usage_error(f"{folder.folder} is a synced folder.", "Choose a directory beside it.")
    with suppress(FileExistsError):
        directory.mkdir(parents=True)
    if not directory.is_dir() or any(directory.iterdir()):
        raise usage_error(f"{directory} is not an empty directory.", "Choose another one.")
    return directory
