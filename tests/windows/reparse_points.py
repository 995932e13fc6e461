"""A program for Wine, which checks the Windows layer against entries that pretend to be reparse points."""

import errno
import stat
from pathlib import Path
from unittest import TestCase

from trimaran.system import entries, file_systems, files
from trimaran.system.windows import native

PRETENDED = {
    "junction": (0x410, 0xA0000003),
    "cloud": (0x410, 0x9000101A),
    "placeholder": (0x400420, 0x9000001A),
    "deduplicated": (0x620, 0x80000013),
}
real_attributes, raises, root = native.attributes_of, TestCase().assertRaises, Path("reparse").absolute()


def pretended_attributes(descriptor: int) -> native.Attributes:
    real = real_attributes(descriptor)
    return native.Attributes(
        *PRETENDED.get(Path(native.path_of(descriptor)).name, real[:2]), real.change_time_ns
    )


native.attributes_of = pretended_attributes
with entries.Tree(root) as tree:
    assert stat.S_ISLNK(tree.at("junction").status().st_mode) and entries.is_link(root / "junction")
    with raises(OSError) as caught:
        tree.at("junction/planted", folder_mode=0o777)
    assert caught.exception.errno == errno.ELOOP

    at = tree.at("cloud/placeholder")
    assert stat.S_ISREG(at.status().st_mode)
    with raises(PermissionError):
        files.open_regular_file(at.name, folder=at.folder, follows_links=False)

    with files.open_regular_file("deduplicated", folder=tree.root, follows_links=False) as file:
        assert files.read_at(file, 10, 0) == b"text"
    for name in ("..", "..\\x", "a:b", "nul", "DEDUPL~1"):
        with raises(OSError) as caught:
            entries.DirEntryRef(tree.root, name).status()
        assert caught.exception.errno == errno.EINVAL
assert file_systems.sync_problem(root / "cloud/new") and not file_systems.sync_problem(root)
