"""`trimaran://GROUP/NAME[@N]/PATH` for fsspec, read-only. `docs/reference/fsspec.md` explains it.

fsspec finds this module by an entry point, and nothing else imports it. It keeps no listings and reads nothing ahead:
the peer does both.

fsspec and its users take any `OSError` for "not there": `walk` skips the folder, and zarr fills the chunk with zeros. So
only a path that is known not to exist raises `FileNotFoundError`. Every failure to read raises `TrimaranError`, which is no
`OSError`.
"""

from __future__ import annotations

import errno
import functools
import hashlib
import os
import sys
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from glob import has_magic
from pathlib import Path
from typing import Any, Final, NoReturn, Self, TypeVar
from weakref import WeakValueDictionary

from trimaran.client import Client, connect
from trimaran.errors import ConflictError, NotFoundError, TrimaranError, UnavailableError
from trimaran.hints import command_line
from trimaran.open_file import FETCH_BYTES_MIN, OpenFile
from trimaran.reports import Entry, Reach, Step
from trimaran.values import split_version
from trimaran.verbs.files import ENTRIES_MAX, LINKS_MAX, Files
from trimaran.verbs.verb import AnyPath

try:
    from fsspec import AbstractFileSystem
except ModuleNotFoundError as missing:
    raise ImportError("trimaran:// needs the package fsspec. Install it: pip install fsspec") from missing

T = TypeVar("T")
Info = dict[str, Any]
# Links to folders can multiply a listing without end. This is about 200,000 entries behind them, in one share.
LINKED_BYTES_MAX: Final = 128 << 20
_INFO_BYTES: Final = 500

# These two are by URL. See `_generation_of`.
_generations: Final[Counter[str]] = Counter()
_live_file_systems: Final[WeakValueDictionary[tuple[str, int], TrimaranFileSystem]] = WeakValueDictionary()


class TrimaranFileSystem(AbstractFileSystem):
    """The groups of a home as folders. `home` and `key` are those of `trimaran.connect`.

    A pickle has them only if they were given here. So a worker on another computer reads through the peer there.

    With `one_version`, each share stays at the version in which it was first seen, also in a pickle, until
    `invalidate_cache`. That is the default for a file system that fsspec makes from a URL, which is then in `url`.
    """

    protocol = "trimaran"
    cachable = False  # the next use of a URL must see the current version

    def __init__(
        self,
        home: AnyPath | None = None,
        key: str | None = None,
        one_version: bool = False,
        url: str = "",
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._home, self._key = home, key
        self._pins: dict[str, str] | None = {} if one_version else None  # GROUP/NAME@N by GROUP/NAME
        self._url = url
        self._is_ready_for_workers = False
        if url and one_version:
            _live_file_systems[url, id(self)] = self

    def __reduce__(self) -> tuple[Any, ...]:
        if not self._is_ready_for_workers:
            self._pin_for_workers()
        return *super().__reduce__(), {
            "_pins": self._pins and self._pins.copy(),
            "_is_ready_for_workers": True,
        }

    def _pin_for_workers(self) -> None:
        """Dask may pickle a file system before any use, and each task would then choose a version of its own.

        Of a list of URLs, fsspec tells only the first. So all folders of its group get their versions now.
        """
        group, _, rest = self._url.partition("/")
        name = unicodedata.normalize("NFC", rest.partition("/")[0])
        if self._pins is not None and group and not has_magic(group) and split_version(name)[1] is None:
            with _translated_errors(self._url):
                files = self._client.ls(group)
            for file in files:
                if file.kind == "folder" or file.name == name:
                    pin = f"{group}/{file.name}@{file.version}"
                    self._pins.setdefault(f"{group}/{file.name}", pin)
        self._is_ready_for_workers = True

    @classmethod
    def _get_kwargs_from_urls(cls, path: str) -> dict[str, Any]:
        url = cls._strip_protocol(path)
        # A chain asks twice and fails if a value differs, so the generation is in the name of an unused option.
        return {"one_version": True, "url": url, f"generation_{_generation_of(url)}": True}

    def _is_outdated(self) -> bool:
        """Whether a share that this file system has pinned has another current version now, or may have."""
        pins = {pin for share, pin in (self._pins or {}).copy().items() if split_version(share)[1] is None}
        try:
            for group in {pin.partition("/")[0] for pin in pins}:
                files = self._client.ls(group)
                pins -= {f"{group}/{file.name}@{file.version}" for file in files}
        except TrimaranError:
            return True
        return bool(pins)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """The rest is no URL: `@`, `#`, `?` and `%` are parts of names."""
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    def invalidate_cache(self, path: str | None = None) -> None:
        self._is_ready_for_workers = False
        if self._pins:
            self._pins.clear()

    @functools.cached_property
    def _client(self) -> Client:
        variables = frozenset(each for each in os.environ.items() if each[0].startswith("TRIMARAN_"))
        return _connect(
            Path(self._home).expanduser().absolute() if self._home else None, self._key, variables
        )

    def _at_one_version(self) -> Self:
        return self if self._pins is not None else type(self)(self._home, self._key, one_version=True)

    def _look_up(self, path: str, look: Callable[[str], T]) -> T:
        """Call `look` with a path in a share, in the version at which that stays."""
        if self._pins is None:
            return look(path)
        share = "/".join(path.split("/")[:2])
        key = unicodedata.normalize("NFC", share)
        pin = self._pins.get(key) or self._pins.setdefault(key, self._client.files.stat(share).shared)
        try:
            return look(pin + path.removeprefix(share))
        except NotFoundError as error:
            if error.code == "no-such-path":
                raise
            raise ConflictError(
                f"{pin} was removed or renamed while it was read.", code="withdrawn"
            ) from error

    # --- listing --------------------------------------------------------------------------------

    def info(self, path: str, **_: Any) -> Info:
        path = self._strip_protocol(path)
        with _translated_errors(path, may_name_a_share=True):
            if "/" in path:
                return _describe(path, self._reach(path, 0).top)
            if path:
                self._client.ls(path)
        return {"name": path, "size": 0, "type": "directory"}

    def _reach(self, path: str, depth: int | None) -> Reach:
        return self._look_up(path, lambda path: self._client.files._reach(path, depth, 0, ENTRIES_MAX))

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        with _translated_errors(path, may_name_a_share=True):
            found = self._list(path, 1)[1] if "/" in path else self._list_top(path)
        found.sort(key=lambda info: info["name"])
        return found if detail else [info["name"] for info in found]

    def _list_top(self, group: str) -> list[Info]:
        if not group:
            own = (each for client in self._client.clusters() for each in client.groups.list(own=True))
            names = {each.name for each in own if each.role}
            return [{"name": name, "size": 0, "type": "directory"} for name in names]
        files = self._client.ls(group)
        if any(file.as_of for file in files):  # what this peer remembers may be only a part
            raise UnavailableError(
                f"No tracker answers, so the list of {group} may lack files.",
                code="unavailable",
                hint="Name the file or folder itself, or try again later.",
            )
        return [
            {
                "name": f"{group}/{file.name}",
                "size": file.size_bytes if file.kind == "file" else 0,
                "type": "file" if file.kind == "file" else "directory",
                "version": file.version,
            }
            for file in files
        ]

    def _list(self, path: str, depth: int | None) -> tuple[Info, list[Info]]:
        """Describe a path in a share, and what is below it, all in one version. A file lists itself."""
        first = self._reach(path, depth)
        info, top, steps = _describe(path, first.top), _end_of(first.top), first.steps
        if top.kind != "folder":
            return info, [info]
        for offset in range(ENTRIES_MAX, first.total, ENTRIES_MAX):
            steps += self._client.files._reach(top.shared, depth, offset, ENTRIES_MAX).steps
        return info, list(_unfold(path, top.path, steps, depth))

    def find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **_: Any
    ) -> Any:
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        found = {
            info["name"]: info
            for info in self._find(self._strip_protocol(path), maxdepth)
            if info["name"] and (withdirs or info["type"] != "directory")
        }
        return dict(sorted(found.items())) if detail else sorted(found)

    def _find(self, path: str, depth: int | None) -> list[Info]:
        with suppress(FileNotFoundError), _translated_errors(path):
            if "/" in path:
                top, below = self._list(path, depth)
                return [top, *below]
            found = [{"name": path, "size": 0, "type": "directory"}]
            for info in self._list_top(path):
                is_leaf = depth == 1 or info["type"] != "directory"
                found += [info] if is_leaf else self._find(info["name"], depth and depth - 1)
            return found
        return []

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = "omit",
        **more: Any,
    ) -> Any:
        fs = _Walk(self, maxdepth) if "/" in self._strip_protocol(path) else self._at_one_version()
        return AbstractFileSystem.walk(fs, self._strip_protocol(path), maxdepth, topdown, on_error, **more)

    def du(
        self, path: str, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **_: Any
    ) -> Any:
        sizes = {name: info["size"] for name, info in self.find(path, maxdepth, withdirs, True).items()}
        return sum(sizes.values()) if total else sizes

    def _type_of(self, path: str) -> str | None:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None

    def exists(self, path: str, **_: Any) -> bool:
        return self._type_of(path) is not None

    def isdir(self, path: str) -> bool:
        return self._type_of(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type_of(path) == "file"

    def ukey(self, path: str) -> str:
        """Files with equal content have the same key."""
        return self.info(path).get("file_hash") or hashlib.sha256(str(self.ls(path)).encode()).hexdigest()

    def checksum(self, path: str) -> int:
        return int(self.ukey(path), 16)

    def modified(self, path: str) -> datetime:
        return datetime.fromisoformat(
            self._in_share(path, lambda path: _end_of(self._reach(path, 0).top)).modified_at
        )

    # --- reading --------------------------------------------------------------------------------

    def _in_share(self, path: str, find: Callable[[str], Entry]) -> Entry:
        if "/" not in (path := self._strip_protocol(path)):
            self.info(path)
            raise IsADirectoryError(errno.EISDIR, "Name a file: trimaran://GROUP/NAME.", path)
        with _translated_errors(path, may_name_a_share=True):
            return find(path)

    def _file(self, path: str) -> Entry:
        return self._in_share(path, lambda path: self._look_up(path, self._client.files.find_file))

    def _open(self, path: str, mode: str = "rb", **_: Any) -> TrimaranFile:
        if mode != "rb":
            self._refuse_to_write()
        return TrimaranFile(self, path, self._file(path))

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        entry = self._file(path)
        start, end, _step = slice(start, end).indices(entry.size_bytes)
        with _translated_errors(entry.shared):
            return self._client.files.read_bytes(entry, start, end)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any) -> Any:
        """`on_error` applies only to missing files and folders, because a mapper omits each error that it gets back."""
        mode = "raise" if on_error == "raise" else "return"
        found = AbstractFileSystem.cat(self._at_one_version(), path, recursive, mode, **options)
        if not isinstance(found, dict):
            return found
        for name, result in list(found.items()):
            if isinstance(result, FileNotFoundError | IsADirectoryError):
                if on_error == "omit":
                    del found[name]
            elif isinstance(result, Exception):
                raise result
        return found

    def cat_ranges(self, *arguments: Any, **options: Any) -> Any:
        return AbstractFileSystem.cat_ranges(self._at_one_version(), *arguments, **options)

    def get(self, *arguments: Any, **options: Any) -> Any:
        return AbstractFileSystem.get(self._at_one_version(), *arguments, **options)

    def _refuse_to_write(self, *_: Any, **__: Any) -> NoReturn:
        how = command_line("share", "PATH", group="GROUP")
        raise OSError(errno.EROFS, f"trimaran:// is read-only. Write to a local path, and share that: {how}")

    mkdir = makedirs = rmdir = rm = rm_file = mv = copy = cp_file = _refuse_to_write
    put = put_file = pipe_file = touch = _refuse_to_write


class _Walk(AbstractFileSystem):
    """Gives `walk` the folders of a share from one listing, which has the limits for links."""

    cachable = False

    def __init__(self, fs: TrimaranFileSystem, depth: int | None) -> None:
        super().__init__()
        self._fs, self._depth = fs, depth
        self._folders: dict[str, list[Info]] | None = None

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        return path

    def ls(self, path: str, **_: Any) -> list[Info]:
        if self._folders is None:
            with _translated_errors(path):
                top, below = self._fs._list(path, self._depth)
            if top["type"] != "directory":
                return below
            self._folders = defaultdict(list)
            for info in sorted(below, key=lambda info: info["name"]):
                self._folders[info["name"].rpartition("/")[0]].append(info)
        return self._folders[path]


class TrimaranFile(OpenFile):
    """An open file. A pickle has its version and its position. A read that fails raises `TrimaranError`."""

    def __init__(self, fs: TrimaranFileSystem, path: str, entry: Entry, position: int = 0) -> None:
        super().__init__(_Reads(fs), entry)
        self.fs, self.path, self.size = fs, path, entry.size_bytes
        self.seek(position)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return type(self), (self.fs, self.path, self.entry, 0 if self.closed else self.tell())

    # `blockcache::` needs these three. The cache that it attaches is not used: it could mix the blocks of two versions.
    blocksize = FETCH_BYTES_MIN
    _fetch_range = None

    @property
    def closed(self) -> bool:
        return super().closed

    @closed.setter
    def closed(self, _: bool) -> None:
        pass


class _Reads(Files):
    """Connects at the first read, and not where a pickle only passes through."""

    def __init__(self, fs: TrimaranFileSystem) -> None:
        self._fs = fs

    def read(
        self, entry: Entry, start: int = 0, end: int | None = None, *, on_data: Callable[[bytes], object]
    ) -> None:
        self._fs._client.files.read(entry, start, end, on_data=on_data)


def _end_of(step: Step) -> Entry:
    return step.leads_to or step.entry


def _describe(name: str, step: Step) -> Info:
    link = {"islink": True, "destination": step.entry.target} if step.entry.kind == "link" else {}
    entry = _end_of(step)
    return link | {
        "name": name,
        "size": entry.size_bytes if entry.kind == "file" else 0,
        "type": {"file": "file", "folder": "directory", "link": "other"}[entry.kind],
        "mtime": datetime.fromisoformat(entry.modified_at).timestamp(),
        "version": entry.version,
        "file_hash": entry.file_hash,
    }


def _unfold(top_name: str, top_path: str, steps: list[Step], depth: int | None) -> Iterator[Info]:
    """Describe the entries below a folder under each name that leads to them. Raises rather than leave any out."""
    children = defaultdict(list)
    for step in steps:
        folder, _, name = step.entry.path.rpartition("/")
        children[folder].append((name, step))
    waiting: list[tuple[str, str, int, tuple[str, ...]]] = [(top_name, top_path, 1, ())]
    linked_bytes = 0
    while waiting:
        folder_name, folder, level, links = waiting.pop()  # `links` are on the way to the folder
        for last_name, step in children[folder]:
            name = f"{folder_name}/{last_name}"
            linked_bytes += _INFO_BYTES + sys.getsizeof(name) if links else 0
            is_circle = depth is None and step.entry.path in links
            if is_circle or len(links) > LINKS_MAX or linked_bytes > LINKED_BYTES_MAX:
                why = "in a circle" if is_circle else "to too many entries"
                raise ConflictError(
                    f"In {top_name}, symbolic links such as {links[-1]} lead {why}.",
                    code="link-loop",
                    hint="Name a smaller folder, or give a maxdepth.",
                )
            yield _describe(name, step)
            if level != depth and (end := _end_of(step)).kind == "folder":
                waiting.append(
                    (name, end.path, level + 1, (*links, step.entry.path) if step.leads_to else links)
                )


@functools.lru_cache(maxsize=8)
def _connect(home: Path | None, key: str | None, _variables: object) -> Client:
    """A worker unpickles a file system for each task, and should sign in with its key only once."""
    return connect(home, key=key)


def _generation_of(url: str) -> int:
    """Return a number that rises when a file system that was made for this URL has become outdated.

    fsspec reuses a wrapper such as `filecache::` for equal options, and with it the file system inside, which stays at its
    versions. With this number in the options, a new version leads to a new wrapper, and earlier uses keep theirs.
    """
    keys = [key for key in _live_file_systems.copy() if key[0] == url]
    file_systems = filter(None, map(_live_file_systems.get, keys))
    # Many file systems have the same pins, so the peer is asked only once for each set of them.
    distinct = {(fs._home, fs._key, str(fs._pins)): fs for fs in file_systems}
    if any(fs._is_outdated() for fs in distinct.values()):
        _generations[url] += 1
        for key in keys:
            _live_file_systems.pop(key, None)
    return _generations[url]


@contextmanager
def _translated_errors(path: str, *, may_name_a_share: bool = False) -> Iterator[None]:
    """Raise `FileNotFoundError` or `IsADirectoryError` where that is certain, and `TrimaranError` for all other failures.

    A share that the group does not have counts as missing only with `may_name_a_share`, and only if `path` is the share
    itself. It may have been renamed, so nothing is known of the paths inside it.
    """
    try:
        yield
    except TrimaranError as error:
        is_missing_share = may_name_a_share and error.code == "not-found" and path.count("/") == 1
        if is_missing_share or error.code == "no-such-path":
            raise FileNotFoundError(errno.ENOENT, f"{error} {error.hint}".strip(), path) from error
        if error.code == "is-folder":
            raise IsADirectoryError(errno.EISDIR, f"{error} {error.hint}".strip(), path) from error
        raise
    except OSError as error:  # This concerns the home or the peer's socket, and not the path.
        raise TrimaranError(f"{path} cannot be read: {error}", code="unreadable") from error
