"""Keeps the holds of one working copy current, and recognizes held entries by their paths and inodes. Blocks.

A path stays held however its entry changes, and for a day after it has disappeared, because it may come back, as from
`git stash`. A directory covers whatever is added to it. Holding too much only causes a question.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.home.holds import ALLOWED, EARLIER, GIT_IGNORED, GIT_TREE, IGNORED, SECRET, Hold, Holds
from peer.home.records import ShareRequest, WorkingCopy
from peer.paths import (
    METADATA_FOLDER,
    PathLookup,
    base_name,
    conflict_original_path,
    covering_path,
    is_utf8,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.patterns import Patterns, compile_ignore_file
from peer.storage import git_trees
from peer.storage.git_trees import GitChoices
from peer.storage.plan import FOLDER_ROW
from peer.storage.rows import ContentScope, Row, Signature
from peer.storage.secret_files import name_reason
from peer.storage.tree_walk import Scan, ScannedFile, ScanOptions
from peer.sync.privacy.former_rules import with_rules
from peer.sync.state.local_state import Change
from trimaran.chunks import chunk_file
from trimaran.system.entries import birth_time_ns, link_status
from trimaran.system.files import open_regular_file
from trimaran.system.mounts import mount_points

ABSENT_SECONDS_MAX: Final = 86_400.0
_LONG_AGO: Final = 1.0  # A Unix time.
HASHED_BYTES_MAX: Final = 1 << 20  # A larger file is hashed only once another file has its size.
CONTENTS_MAX: Final = 8  # For each file.
INNER_FILES_MAX: Final = 1_000  # For each directory that is kept back.
ENTRIES_MAX: Final = 10_000  # Beyond this, the files of merely ignored directories are not recorded.


class Ledger:
    """One revision of a working copy's holds. `result` returns the record to save.

    The arguments have the paths of the index, whereas `entries` has those of the share.
    """

    def __init__(self, copy: WorkingCopy, holds: Holds, options: ScanOptions) -> None:
        self._copy, self._holds, self._options = copy, holds, options
        self.entries = dict(holds.entries)
        self._allowed = Patterns(options.allow_secrets)
        self._choices = GitChoices(options.git)
        self._current: set[str] = set()  # The paths whose records were brought up to date.

    def result(self) -> Holds:
        """Return the new record. It is the same object as the old one if nothing has changed."""
        return (
            self._holds if self.entries == self._holds.entries else replace(self._holds, entries=self.entries)
        )

    # --- Recording ---

    def note_scan(self, found: Scan) -> None:
        """Record the rules that a scan has read, and the entries that it has kept back."""
        root = self._copy.path
        self._holds = with_rules(self._holds, found.rules, lambda path: os.path.lexists(f"{root}/{path}"))
        self._note_withheld()
        for path, hold in found.kept.items():
            inner = path_in_share(path)
            known = self.entries.get(inner)
            if f"{root}/{inner}" in self._mount_points:
                continue
            if hold.code == ALLOWED:  # This device overrides the rule that had kept a directory back.
                if known is not None and known.code not in (EARLIER, ALLOWED):
                    self.release([path])
            elif known is not None and known.asks and (known.code == EARLIER or not hold.asks):
                self.record(inner, replace(known, tree=hold.tree or known.tree))
            else:
                self.record(inner, hold)
                self.record_inside(inner, is_asked=path in found.issues)

    @cached_property
    def _mount_points(self) -> Container[str]:
        """A mount can hang, which may be why the user has excluded it."""
        return mount_points(self._copy.path)

    def _note_withheld(self) -> None:
        """Hold the paths that a release up to 1.2 has stored in the folder, because a member had removed their rule.

        The home's migration cannot read that list, because the folder's disk may be absent.
        """
        with suppress(FileNotFoundError, NotADirectoryError):
            listed = os.fsdecode(Path(self._copy.path, METADATA_FOLDER, "withheld").read_bytes()).split("\0")
            for path in filter(is_utf8, set(listed) - self.entries.keys() - {""}):
                if os.path.lexists(f"{self._copy.path}/{path}"):
                    self.record(path, Hold(SECRET, "it was ignored until the group changed the rules"))

    def record_inside(self, directory: str, *, is_asked: bool = False) -> None:
        """Record the files of a directory that is kept back, which no scan enters, so that their copies are recognized."""
        hold = self.entries[directory]
        if hold.kind != "folder" or hold.absent_since or hold.code in (GIT_TREE, EARLIER, ALLOWED):
            return
        is_private = is_asked or (hold.asks and name_reason(directory, is_folder=True))
        if not is_private and (len(self.entries) > ENTRIES_MAX or _is_generated(directory, hold)):
            return
        root = Path(self._copy.path)

        def files() -> Iterator[Path]:
            for parent, folders, names in islice((root / directory).walk(), INNER_FILES_MAX):
                folders[:] = [
                    name for name in folders if (parent / name).as_posix() not in self._mount_points
                ]
                yield from (parent / name for name in names)

        for file in islice(files(), INNER_FILES_MAX):
            if is_utf8(path := file.relative_to(root).as_posix()):
                if path not in self.entries:
                    self.entries[path] = Hold(hold.code, since_ns=hold.since_ns, is_borrowed=hold.is_borrowed)
                known = self.entries[path]
                self.record(path, known if known.asks and not hold.asks else hold)

    def record(self, path: str, hold: Hold) -> None:
        """Hold a path of the share, with the state that it has now. The earlier contents stay known."""
        self._current.add(path)
        known = self.entries.get(path) or Hold("", since_ns=time.time_ns())
        hold = replace(
            known,
            code=hold.code,
            reason=hold.reason,
            tree=hold.tree,
            kind=hold.kind,
            withdrawal=hold.withdrawal,
        )
        location = f"{self._copy.path}/{parent_of(path) if hold.kind == 'entries' else path}".rstrip("/")
        try:
            status = link_status(location)
        except OSError:
            self.entries[path] = replace(hold, absent_since=0.0) if hold.kind == "deleted" else _absent(hold)
            return
        signature, is_folder = Signature.from_stat(status), stat.S_ISDIR(status.st_mode)
        if is_folder:
            signature = Signature(0, 0, signature.inode)
        kind = hold.kind if hold.kind == "entries" else "folder" if is_folder else "file"
        hold = replace(hold, kind=kind, absent_since=0.0)
        if signature != _signature(hold) and hold.asks:
            hold = _with_size_mark(hold)
        if signature != _signature(hold) or known.absent_since or is_folder:
            hold = replace(
                hold,
                inode=signature.inode,
                born_ns=birth_time_ns(location) or 0,
                size_bytes=signature.size_bytes,
                mtime_ns=signature.mtime_ns,
                is_hashed=False,
            )
        self.entries[path] = hold
        if stat.S_ISREG(status.st_mode) and status.st_size <= HASHED_BYTES_MAX and hold.code != ALLOWED:
            self.hash(path)

    def hash(self, path: str) -> None:
        """Add the present content of a held file to its record, unless it is gone or unreadable."""
        hold = self.entries[path]
        if hold.is_hashed or hold.absent_since or not hold.size_bytes:
            return
        with (
            suppress(OSError),
            open_regular_file(f"{self._copy.path}/{path}".rstrip("/"), follows_links=False) as descriptor,
            open(descriptor, "rb", closefd=False) as file,
        ):
            self.add_content(path, chunk_file(file, hold.size_bytes).file_hash)

    def add_content(self, path: str, content: bytes) -> None:
        hold = self.entries[path]
        contents = (*(earlier for earlier in hold.contents if earlier != content), content)
        self.entries[path] = replace(hold, contents=contents[-CONTENTS_MAX:], is_hashed=True)

    def include(self, entries: Mapping[str, Hold]) -> None:
        """Take over what other working copies hold, at the paths about which this one knows nothing."""
        self.entries = {
            **entries,
            **{path: hold for path, hold in self.entries.items() if not hold.is_borrowed},
        }

    def release_earlier_changes(self, patterns: Sequence[str]) -> None:
        """End the holds of the earlier changes that match patterns which the user has just given to `share`."""
        allowed = Patterns(patterns)
        self.entries = {
            path: hold
            for path, hold in self.entries.items()
            if hold.code != EARLIER or not allowed.match(path, is_folder=hold.kind == "folder")
        }

    def release_vacated(self, answered: Iterable[str]) -> None:
        """Stop holding what an answer about earlier changes has covered under their former paths.

        The paths that have the group's files again are freed too. The content of an unanswered change stays held.
        """
        covered = {path: self.entries[path] for path in self.entries.keys() & map(path_in_share, answered)}
        contents = {one for hold in covered.values() for one in (*hold.contents, size_mark(hold.size_bytes))}
        inodes = {hold.inode for hold in covered.values()}
        originals = set(map(conflict_original_path, covered))
        for path, hold in list(self.entries.items()):
            if hold.code != EARLIER or path in covered:
                continue
            rest = tuple(content for content in hold.contents if content not in contents)
            is_former = path in originals or (hold.contents and not rest)
            is_replaced = hold.absent_since and os.path.lexists(f"{self._copy.path}/{path}")
            self.entries[path] = replace(
                hold,
                contents=rest,
                inode=0 if hold.inode in inodes else hold.inode,
                absent_since=_LONG_AGO if is_former or is_replaced else hold.absent_since,
            )

    def release(self, paths: Iterable[str]) -> None:
        """Forget the records at and below paths of the index."""
        released = set(map(path_in_share, paths))
        for path in [path for path in self.entries if path in released or covering_path(path, released)]:
            del self.entries[path]

    # --- Recognizing ---

    def is_answered(self, path: str, hold: Hold, *, is_folder: bool = False) -> bool:
        """Whether the folder's options let a path of the share go, although `hold` applies to it."""
        if hold.withdrawal:  # A saved pattern may be the very mistake that the withdrawal has undone.
            request = self._copy.request
            given = request.given_secrets if isinstance(request, ShareRequest) else ()
            return Patterns(given).match(path or self._copy.top)
        if hold.code == GIT_TREE:
            return self._options.synced is None or self._choices.syncs(path)
        if hold.code == GIT_IGNORED and self._choices.for_ignored(hold.tree) == git_trees.SHARE_IGNORED:
            return True
        return hold.code != EARLIER and self._allowed.match(path, is_folder=is_folder)

    def held_changes(self, changes: Mapping[str, Change], rows: Mapping[str, Row]) -> dict[str, Hold]:
        """Record and return those of the `changes` that are held. `rows` has those at and above the changes."""
        if not self.entries or not changes:
            return {}
        top = self._copy.top
        active = {}
        for inner, record in self.entries.items():
            path = f"{top}/{inner}".rstrip("/")
            if self._holds_path(inner, record, rows.get(path), changes.get(path)):
                active[path] = record
        # A path may have a new file by now, so the records from before this scan count too.
        identities = {
            hold.inode: (inner, hold)
            for inner, hold in (*self._holds.entries.items(), *self.entries.items())
            if hold.inode and hold.code != ALLOWED and hold.kind != "entries" and not hold.is_undone
            if inner in self.entries
        }
        has_folders = any(hold.kind == "folder" for _, hold in identities.values())
        moved_rules = self._rules_of_moved_directories(changes)
        found: dict[str, Hold] = {}
        for path in sorted(changes):  # A directory precedes its entries.
            change, inner, hold = changes[path], path_in_share(path), active.get(path)
            is_folder = isinstance(change, Row)
            if change is None:
                if hold is not None and hold.code == EARLIER:
                    found[path] = hold
                continue
            if hold is None and not self._is_allowed(inner, change):
                hold = _covering_hold(path, active)
                if hold is None and (has_folders or not is_folder):
                    hold = self._moved_hold(path, change, identities)
                hold = hold or moved_rules(path, is_folder)
            if hold is not None and not self.is_answered(inner, hold, is_folder=is_folder):
                found[path] = active[path] = _as_question(hold)
        earlier = {path: hold for path, hold in found.items() if hold.code == EARLIER}
        found |= _other_halves(earlier, changes, rows)
        for path, hold in found.items():
            self.record(
                path_in_share(path), replace(hold, kind="deleted" if changes[path] is None else "file")
            )
        return found

    def _is_allowed(self, path: str, change: Change) -> bool:
        """Whether the user has agreed to the entry at a path of the share, and not to one that was there before."""
        hold = self.entries.get(path)
        if hold is None or hold.code != ALLOWED:
            return False
        return not isinstance(change, ScannedFile) or change.signature.inode == hold.inode

    def _holds_path(self, path: str, hold: Hold, row: Row | None, change: Change) -> bool:
        """Whether a record holds its own path, which has this row and this change."""
        if (
            not hold.asks
            or has_path_expired(hold)
            or self.is_answered(path, hold, is_folder=hold.kind == "folder")
        ):
            return False
        if hold.is_undone:
            return row is not None and row.scope is ContentScope.LOCAL
        # If the group has created a directory of this name since, the earlier changes in it have their own records.
        is_directory = row is not None and row.is_folder and not isinstance(change, ScannedFile)
        return not (hold.code == EARLIER and hold.kind != "deleted" and is_directory)

    def _moved_hold(
        self, path: str, change: Change, identities: Mapping[int, tuple[str, Hold]]
    ) -> Hold | None:
        """Return the hold for an entry that was kept back under another name, or None."""
        location = f"{self._copy.parent}/{path}"
        signature = change.signature if isinstance(change, ScannedFile) else _folder_signature(location)
        source, hold = identities.get(signature.inode, ("", None))
        if hold is None or source == path_in_share(path) or not _is_same_entry(hold, signature, location):
            return None
        if hold.code == GIT_TREE or self.is_answered(source, hold, is_folder=hold.kind == "folder"):
            return None
        return derived_hold(hold, f"it was called {source!r}, which was kept on this device")

    def _rules_of_moved_directories(
        self, changes: Mapping[str, Change]
    ) -> Callable[[str, bool], Hold | None]:
        """Return the check for entries that a wildcard matched before their directory was moved."""
        records = [(path, hold) for path, hold in self.entries.items() if hold.kind == "entries"]
        rules: dict[str, list[str]] = {}
        for directory in (
            [path for path, change in changes.items() if isinstance(change, Row)] if records else ()
        ):
            signature = _folder_signature(location := f"{self._copy.parent}/{directory}")
            rules[directory] = [
                path
                for path, hold in records
                if parent_of(path) != path_in_share(directory) and _is_same_entry(hold, signature, location)
            ]

        def check(path: str, is_folder: bool) -> Hold | None:
            for rule in rules.get(parent_of(path), ()):
                if compile_ignore_file((f"/{base_name(rule)}",)).decide(base_name(path), is_folder=is_folder):
                    return Hold(SECRET, f"it was ignored as {rule!r} until its directory was moved")
            return None

        return check

    # --- Ageing ---

    def expire_unconfirmed(
        self,
        scanned: Set[str] | None,
        visible: PathLookup,
        skipped: PathLookup,
        *,
        sees_deletions: bool = True,
    ) -> None:
        """Update the records that a scan of the subtrees `scanned` has not confirmed. None stands for everything.

        The scan has found the `visible` entries publishable, and has not looked into the `skipped` ones.
        """
        for inner in self.entries.keys() - self._current:
            path, hold = f"{self._copy.top}/{inner}".rstrip("/"), self.entries[inner]
            if (scanned is not None and not covering_path(path, scanned)) or (
                hold.kind == "deleted" and not sees_deletions
            ):
                continue
            is_replaced = hold.is_undone or hold.kind == "deleted"
            if hold.kind != "entries" and covering_path(path, skipped):
                if (hold.code == ALLOWED and path in skipped) or (
                    has_path_expired(hold) and not (hold.asks and hold.code != GIT_IGNORED and hold.contents)
                ):
                    del self.entries[inner]
                elif not is_replaced:
                    self.record(inner, hold)
            elif hold.code == ALLOWED and path in visible:
                self.entries[inner] = replace(hold, absent_since=0.0)
            elif self._has_ended(inner, hold, is_visible=path in visible):
                del self.entries[inner]
            elif not hold.is_undone:
                self.entries[inner] = _absent(hold)

    def _has_ended(self, path: str, hold: Hold, *, is_visible: bool) -> bool:
        if hold.is_undone:
            return not is_visible
        # The user has removed the exclusion of a visible entry, or else a former rule would have made it suspect.
        if hold.kind == "deleted" or (hold.code == IGNORED and is_visible):
            return True
        if hold.code in (GIT_TREE, GIT_IGNORED) and self.is_answered(path, hold):
            return hold.code == GIT_IGNORED or self._options.synced is not None
        return has_path_expired(hold) and not (hold.asks and hold.contents)


def derived_hold(source: Hold, reason: str) -> Hold:
    """Return the hold for a copy or another name of an entry. An earlier change keeps its question."""
    return Hold(EARLIER, source.reason) if source.code == EARLIER else Hold(SECRET, reason)


def _as_question(hold: Hold) -> Hold:
    """Return what to ask about an entry that a scan has passed, so that no answer about Git would change anything."""
    if hold.code in (GIT_IGNORED, GIT_TREE):
        return Hold(SECRET, "it stayed on this device because of Git's rules, which no longer apply to it")
    return hold


def _covering_hold(path: str, active: Mapping[str, Hold]) -> Hold | None:
    # Any editor can turn a held file or directory into a conflict copy.
    for candidate in filter(None, (path, conflict_original_path(path))):
        for outer in with_ancestors([candidate]):
            if outer in active and active[outer].kind != "deleted":
                return Hold(active[outer].code, active[outer].reason, active[outer].tree)
    return None


def _other_halves(
    earlier: Mapping[str, Hold], changes: Mapping[str, Change], rows: Mapping[str, Row]
) -> dict[str, Hold]:
    """Return the changes that wait with the `earlier` ones: the sources of moves, and directories with no other change."""
    if not earlier:
        return {}
    files = (file.signature for file in map(changes.get, earlier) if isinstance(file, ScannedFile))
    arrived = {(signature.inode, signature.mtime_ns) for signature in files}
    arrived.update((hold.inode, hold.mtime_ns) for hold in earlier.values() if hold.inode)
    found = set(earlier)
    for path, change in changes.items():
        row = rows[path] if change is None else FOLDER_ROW
        if row.is_file and (row.signature.inode, row.signature.mtime_ns) in arrived:
            found.add(path)
    directories = {
        path for path in changes.keys() & with_ancestors(found) if not isinstance(changes[path], ScannedFile)
    }
    found |= directories.difference(with_ancestors(changes.keys() - found - directories))
    return dict.fromkeys(found - earlier.keys(), Hold(EARLIER, next(iter(earlier.values())).reason))


def _is_generated(directory: str, hold: Hold) -> bool:
    """Whether an ignored directory has only what tools create again. A marker gives it the code `SECRET`."""
    name = base_name(directory)
    return (
        hold.code == SECRET
        or name in (".git", "node_modules")
        or git_trees.CACHES.match(name, is_folder=True)
    )


def size_mark(size_bytes: int) -> bytes:
    """Return what stands for the content of a large file that was gone before it was hashed."""
    return f"{size_bytes} bytes".encode()


def _signature(hold: Hold) -> Signature:
    return Signature(hold.size_bytes, hold.mtime_ns, hold.inode)


def _folder_signature(location: str) -> Signature:
    with suppress(OSError):
        return Signature(0, 0, Signature.from_stat(link_status(location)).inode)
    return Signature(0, 0, 0)


def _is_same_entry(hold: Hold, signature: Signature, location: str) -> bool:
    """Whether an entry is the recorded one. The inode of one that is gone is soon reused."""
    if hold.inode != signature.inode or (hold.kind == "file") != bool(signature.mtime_ns):
        return False
    if hold.born_ns:
        return hold.born_ns == birth_time_ns(location)
    return not hold.absent_since or hold.mtime_ns == signature.mtime_ns


def _with_size_mark(hold: Hold) -> Hold:
    if hold.is_hashed or hold.size_bytes <= HASHED_BYTES_MAX or size_mark(hold.size_bytes) in hold.contents:
        return hold
    return replace(hold, contents=(*hold.contents, size_mark(hold.size_bytes))[-CONTENTS_MAX:])


def _absent(hold: Hold) -> Hold:
    return replace(_with_size_mark(hold), absent_since=hold.absent_since or time.time())


def has_path_expired(hold: Hold) -> bool:
    # Withdrawn content is recognized wherever it returns, so its path need not wait.
    is_withdrawn = hold.asks and bool(hold.withdrawal)
    return bool(hold.absent_since) and (is_withdrawn or time.time() - hold.absent_since > ABSENT_SECONDS_MAX)
