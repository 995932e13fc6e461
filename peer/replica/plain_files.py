"""Shows one version of a share as plain, read-only files in the replica's directory.

The files are hard links to the objects, so they take no space and can be rebuilt at any time. A file system
without hard links, such as exFAT, therefore has no plain files. Unsafe paths are left out. All functions
block.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Mapping

from peer.manifest import Manifest
from peer.paths import covering_path, is_valid_name
from peer.replica.directory import PlainFiles
from peer.replica.objects import READ_ONLY, ObjectStore, StoredShare, Trashed
from peer.storage.plan import TargetEntry, target_entries
from peer.storage.rows import BLOCK_BYTES, FOLDER, Signature, is_file, link_target
from peer.storage.switch import walk
from peer.storage.unsafe_paths import first_unsafe_path, iter_unsafe_paths
from trimaran.system.entries import PROCESS_UMASK, Tree, make_folder, rename_over


def is_safe_name(name: str) -> bool:
    """Whether a share's name may become an entry of the replica's directory."""
    return is_valid_name(name) and first_unsafe_path(name) is None


def overhead_bytes(manifest: Manifest) -> int:
    """Estimate the disk space that the plain files of a version take in addition to its objects."""
    return _overhead_of(target_entries(manifest, "share"))


def _overhead_of(tree: Mapping[str, TargetEntry]) -> int:
    """Count a block for each directory and symbolic link, and for each additional name of an object."""
    return BLOCK_BYTES * (len(tree) - len({item.content for item in tree.values() if item.is_file}))


def materialize(
    objects: ObjectStore, share: StoredShare, manifest: Manifest, now: float, has_space: Callable[[int], bool]
) -> PlainFiles:
    """Make the entry `share.record.plain.name` equal to a whole version, and return its new state.

    If `has_space` rejects the number of additional bytes, the entry is removed instead. Raises OSError.
    """
    name = share.record.plain.name
    unsafe = {f"{name}/{path}" for path in iter_unsafe_paths("", manifest.paths())}
    blocked = objects.withdrawn_from(share).blocked_hashes(manifest)
    tree = {
        path: entry for path, entry in target_entries(manifest, name).items() if entry.content not in blocked
    }
    size_bytes = _overhead_of(tree)
    growth_bytes = size_bytes - share.record.plain.size_bytes
    if growth_bytes > 0 and not has_space(growth_bytes):
        remove_outdated(objects, share, {}, now)
        return PlainFiles(name=name, manifest_id=manifest.id)
    wanted = {path: entry for path, entry in tree.items() if covering_path(path, unsafe) is None}
    up_to_date = remove_outdated(objects, share, wanted, now)
    # All paths with the same content share one inode, and therefore one mode.
    executables = {entry.file_hash for entry in manifest.files if entry.executable}
    is_complete = not unsafe
    with Tree(objects.folder) as root:
        for path, entry in sorted(wanted.items()):
            mode = 0o555 & ~PROCESS_UMASK if entry.content in executables else READ_ONLY
            try:
                if path not in up_to_date:
                    _create(root, share, path, entry.content)
                if entry.is_file and up_to_date.get(path) != mode:
                    os.chmod(share.directory.object_path(entry.content), mode)  # noqa: PTH101
            except OSError:  # For example, the file system has no hard links, or rejects this name.
                is_complete = False
    return PlainFiles(name=name, manifest_id=manifest.id, is_complete=is_complete, size_bytes=size_bytes)


def remove_outdated(
    objects: ObjectStore, share: StoredShare, wanted: Mapping[str, TargetEntry], now: float
) -> dict[str, int]:
    """Remove the plain files of a share that are not `wanted`. Local changes go to the trash. Raises OSError.

    Return the permission bits of the entries that are up to date, by path. An outdated file stays if another
    file is wanted at its path, so that it can be replaced atomically.
    """
    verified = {signature.inode: signature for signature in share.objects.values()}
    up_to_date, local_changes, directories = {}, [], []
    with Tree(objects.folder) as root:
        for path, status in walk(root, share.record.plain.name):
            content = wanted[path].content if path in wanted else b""
            full_path, signature = objects.folder / path, Signature.from_stat(status)
            if stat.S_ISDIR(status.st_mode):
                is_current = content == FOLDER
            elif stat.S_ISLNK(status.st_mode):
                is_current = os.readlink(full_path) == link_target(content)  # noqa: PTH115 - Path would normalize it
            else:
                is_current = content in share.objects and share.objects[content].inode == signature.inode

            if is_current:
                up_to_date[path] = stat.S_IMODE(status.st_mode)
            elif stat.S_ISDIR(status.st_mode):
                directories.append(full_path)
            elif stat.S_ISLNK(status.st_mode):
                full_path.unlink()
            elif status.st_nlink == 1 or verified.get(signature.inode, signature) != signature:
                # The file has no other name, or it is an object that was edited in place.
                local_changes.append(
                    Trashed(full_path.as_posix(), os.fsencode(path).decode(errors="replace"))
                )
            elif not is_file(content):
                # The file is only an extra hard link, and no other file will replace it.
                full_path.unlink()
    objects.move_to_trash(share, local_changes, now, "a replica keeps no local changes")
    for directory in reversed(directories):
        directory.rmdir()
    return up_to_date


def _create(root: Tree, share: StoredShare, path: str, content: bytes) -> None:
    """Create a directory or a symlink, or create or replace a hard link to an object. Raises OSError."""
    entry = root.at(path)
    if content == FOLDER:
        make_folder(entry, 0o777)
    elif (target := link_target(content)) is not None:
        entry.make_link(target)
    else:
        temporary = share.directory.path / "link.new"
        temporary.unlink(missing_ok=True)
        temporary.hardlink_to(share.directory.object_path(content))
        with Tree(temporary.parent) as directory:
            rename_over(directory.at(temporary.name), entry)
