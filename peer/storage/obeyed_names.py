"""Names and places that programs obey: a file there is read as settings, or run, although nobody opened it.

The follower holds back shares with such names (`first_obeyed`), and the page asks first (`download/consent.py`). No download
writes where Trimaran keeps its own settings (`refuse_homes`).
The lists name what common programs do; they cannot be complete (`SECURITY.md`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from platformdirs import user_data_path

from peer.paths import canonical_name, with_folders
from trimaran.errors import DeniedError, TrimaranError

_OBEYED: Final = re.compile(
    r"""
    # On FAT, NTFS and SMB, a short name such as "git~1" or "vscode~1" can stand for any name that begins with a dot, and
    # a name of only dots and spaces can stand for the parent folder.
      [^.]{1,6}~\d{1,6} | \.[. ]*
    # Version control.
    | \.(git|gitconfig|hg|svn|bzr|jj|sl) | _darcs
    # Editors, and the tools that they start.
    | \.(vscode|idea|vs|zed|helix|devcontainer(\.json)?|cursor|claude|mcp\.json|cargo|venv|npmrc|yarnrc(\.yml)?)
    | \.(exrc|[nl]?vimrc|nvim\.lua|dir-locals(-2)?\.el|gdbinit|lldbinit|rprofile|renviron|pdbrc)
    # Shells and sessions.
    | \.(envrc|env|direnv|ssh|gnupg|config|local|profile|bashrc|bash_profile|bash_login|zshrc|zshenv|zprofile)
    | \.?mise(\.local)?\.toml | launchagents | (site|user)customize(\.pyc?)?
    # File managers.
    | desktop\.ini | autorun\.inf | \.directory | .*\.(desktop|lnk|scf|library-ms|searchconnector-ms)
    # Trimaran: the mark of a followed folder, unfinished downloads, a home, the data folder of a tracker.
    | \.trimaran(-.*)? | peer\.key | node\.toml
    """,
    re.VERBOSE,
)
_HARMLESS: Final = frozenset({".gitignore", ".gitattributes", ".gitkeep", ".editorconfig"})
_FOLDERS_OF_A_HOME: Final = frozenset({"manifests", "maps", "links", "clusters", "tracker"})


def first_obeyed(name: str, paths: Iterable[str] = ()) -> str | None:
    return next(each_obeyed(name, paths), None)


def each_obeyed(name: str, paths: Iterable[str] = ()) -> Iterator[str]:
    """Yield the name of a share, and those of the `paths` in it, that programs obey.

    The share's own name is judged more strictly: the folder around it may be the user's own, and further shares
    beside "HEAD" would make that folder a Git repository.
    """
    plain = canonical_name(name)
    if _is_obeyed(name) or plain == "head" or (plain.startswith(".") and plain not in _HARMLESS):
        yield name
    seen: dict[tuple[Path, str], str] = {}  # paths, by their folder and plain name
    for path in sorted(with_folders(paths)):
        folder, _, last = path.rpartition("/")
        if _is_obeyed(last):
            yield path
        if (plain := canonical_name(last)) in ("head", "refs", "commondir"):
            seen[_folded(Path(folder)), plain] = path
    # Git knows a bare repository by these names (gitrepository-layout(5)).
    for (parent, last), path in seen.items():
        if last == "head" and ((parent, "refs") in seen or (parent, "commondir") in seen):
            yield path


def _is_obeyed(name: str) -> bool:
    # An SMB server may read a backslash as a path separator.
    return any(_OBEYED.fullmatch(canonical_name(part)) for part in name.split("\\"))


def refuse_group_folder(group: str, folder: Path) -> None:
    """Raise TrimaranError if a folder has the name of its group, which somebody else chose, and programs obey it."""
    if folder.name == group and first_obeyed(group) is not None:
        raise DeniedError(
            f"Other programs would obey a folder with the name {group!r}. Nothing was written.",
            code="obeyed-name",
            hint="In a terminal, name another folder for this group.",
        )


def refuse_homes(home: Path, target: Path, folders: Iterable[str] = ()) -> None:
    """Raise TrimaranError if a download to `target`, with these `folders` in it, could create, change or replace a home or
    the data folder of a tracker. Blocks.

    A home may be any folder that the user named, so the user's own folders in it are allowed.
    """
    named = [
        home,
        *(Path(os.environ[each]) for each in ("TRIMARAN_HOME", "TRIMARAN_CONFIG") if os.environ.get(each)),
    ]
    # The user's first home.
    named += [each.parent for each in home.parents[:3] if each.name in ("links", "clusters")]
    with suppress(RuntimeError):  # no $HOME, as in containers
        named.append(user_data_path("trimaran", appauthor=False))
    homes = {_folded(form) for each in named for form in _forms(each)}
    for place in _forms(target):
        if any(each.is_relative_to(_folded(place)) for each in homes):
            raise _in_home(target)
        for inner, folder in zip((place, *place.parents), place.parents, strict=False):
            is_home = _folded(folder) in homes or _is_home(folder)
            is_reserved = inner == place or canonical_name(inner.name) in _FOLDERS_OF_A_HOME
            if (is_home and is_reserved) or _is_tracker(folder):
                raise _in_home(target)
    if os.path.isdir(target):  # noqa: PTH112 - raises no PermissionError
        for path in ("", *folders):
            if _is_home(target / path) or _is_tracker(target / path):
                raise _in_home(target)


def _forms(path: Path) -> set[Path]:
    """Return where a path leads, and where its last name is. They differ for a link."""
    path = path.expanduser().absolute()
    return {Path(os.path.realpath(path)), Path(os.path.realpath(path.parent), path.name)}


def _folded(path: Path) -> Path:
    return Path(*map(canonical_name, path.parts))


def _is_home(folder: Path) -> bool:
    """A home has both files from its first use on. Other programs have files with one of these names."""
    return all(os.path.lexists(folder / name) for name in ("peer.key", "state.db"))


def _is_tracker(folder: Path) -> bool:
    return all(os.path.lexists(folder / name) for name in ("node.toml", "cluster.json"))


def _in_home(target: Path) -> TrimaranError:
    return DeniedError(
        f"{target} would be in or around a folder with Trimaran's keys and settings. Nothing was written.",
        code="in-home",
        hint="Choose another folder.",
    )
