"""The verbs for shared files, their downloads, and their guest links. `shared` is always GROUP/NAME."""

from __future__ import annotations

import builtins
import io
from collections.abc import Callable, Iterator
from typing import Final, Literal

from trimaran import reports as r
from trimaran.errors import UnfinishedError, usage_error
from trimaran.hints import command_line
from trimaran.values import Source, source_of
from trimaran.verbs.verb import AnyPath, Asks, Subject, verb

WEEK_SECONDS = 7 * 86_400

RESTARTS_MAX: Final = 3  # of the peer during a read, without a byte between them
LINKS_MAX: Final = 40  # on the way to one file, as in Linux
ENTRIES_MAX: Final = 10_000  # in one answer of `browse`


class Files(Subject):
    @verb(page=True)
    def info(self, shared: str) -> r.FileInfo:
        """Show a shared file and the peers that have it."""

    @verb(page=True)
    def stat(self, shared: str) -> r.Entry:
        """Describe GROUP/NAME[@N][/PATH]. A symbolic link is not followed."""

    @verb()
    def browse(
        self,
        shared: str,
        *,
        recursive: bool = False,
        search: str = "",
        sort: Literal["name", "modified", "size"] = "name",
        descending: bool = False,
        offset: int = 0,
        limit: int | None = None,
    ) -> r.Listing:
        """List the entries in the folder GROUP/NAME[@N][/PATH], folders first.

        With `recursive`, list those in its subfolders, too. With `search`, only those whose names contain this text, in
        any case. IMG_2 comes before img_10. A folder has the size of all files below it, and the time of the newest one.
        An answer holds at most 10,000 entries (`too-many-entries`). Ask for further ones with the `shared` of the folder's
        entry, so that all are of one version.
        """

    def find_file(self, shared: str | r.Entry) -> r.Entry:
        """Return the file that GROUP/NAME[@N][/PATH] or an entry leads to. Symbolic links within the share are followed.

        A folder is refused with the code `is-folder`.
        """
        if isinstance(shared, r.Entry):
            return shared if shared.kind == "file" else self._follow(shared)
        if source_of(shared := str(shared)) is Source.FILE_LINK:
            raise usage_error(
                "That is a link that `send` made. Only the files of a group can be opened.",
                f"Download it with `get`, or read it in order: {command_line('cat', 'LINK')}",
            )
        return self._find_file(shared)

    @verb()
    def _find_file(self, shared: str) -> r.Entry:
        """`find_file` for a name."""

    @verb()
    def _follow(self, entry: r.Entry) -> r.Entry:
        """`find_file` for an entry."""

    @verb()
    def _reach(self, shared: str, depth: int | None, offset: int, limit: int) -> r.Reach:
        """For fsspec: what a path leads to, and what is up to `depth` levels below that. Links are followed."""

    def read(
        self, entry: r.Entry, start: int = 0, end: int | None = None, *, on_data: Callable[[bytes], object]
    ) -> None:
        """Pass the verified bytes of a file from `start` up to `end` to `on_data`, in order, without downloading the file.

        The peer waits while `on_data` is slow. It passes on fewer bytes only if the file ends before `end`, or if it raises.
        The read goes on if the peer dies, and ends if the user stops it.
        """
        entry, restarts = self.find_file(entry), 0
        end = entry.size_bytes if end is None else min(end, entry.size_bytes)

        def take(data: bytes) -> None:
            nonlocal start, restarts
            on_data(data)
            start, restarts = start + len(data), 0

        while start < end:
            try:
                self._read(entry, start, end, take)
                return
            except UnfinishedError as error:
                restarts += 1
                if error.code != "peer-ended" or restarts > RESTARTS_MAX:
                    raise

    @verb()
    def _read(self, entry: r.Entry, start: int, end: int, on_data: Callable[[bytes], None]) -> None:
        """`read`, for as long as the peer runs."""

    def read_bytes(self, entry: r.Entry, start: int = 0, end: int | None = None) -> bytes:
        """Return the verified bytes of a file from `start` up to `end`, or up to its end. See `read`."""
        data = io.BytesIO()  # its `getvalue` makes no second copy
        self.read(entry, start, end, on_data=data.write)
        return data.getvalue()

    def entries(self, folder: r.Entry, *, recursive: bool = False) -> Iterator[r.Entry]:
        """Yield all entries of a folder that `stat` or `browse` has described, however many they are."""
        offset, total = 0, 1
        while offset < total:
            found = self.browse(folder.shared, recursive=recursive, offset=offset, limit=ENTRIES_MAX)
            yield from found.entries
            offset, total = offset + ENTRIES_MAX, found.total

    @verb(page=True)
    def deleted(self, group: str) -> list[r.RemovedFile]:
        """List the removed files of a group with the keepers that hold them, the oldest first. A plain member sees
        only those that were removed since they joined."""

    @verb(page=True)
    def forget(self, group: str) -> int:
        """Remove the shares, downloads and following of a group that was deleted, or that you are no member of any
        more. Complete files stay. Return how many were removed."""


class Transfers(Subject):
    @verb(page=True)
    def pause(self, shared: str) -> r.Done:
        """Pause a download. Complete pieces are kept and still served."""

    @verb(page=True)
    def resume(self, shared: str) -> r.Done:
        """Resume a paused download."""

    @verb(page=True)
    def cancel(self, shared: str) -> r.Done:
        """Cancel a download, and delete its partial data."""

    @verb(asks=Asks.EACH_CLUSTER)
    def list(self) -> list[r.PsRow]:
        """List the downloads and shares of this device."""


class Trash(Subject):
    """What new versions have replaced or dropped on this computer. It stays for 30 days."""

    @verb(asks=Asks.EACH_CLUSTER)
    def list(self, below: AnyPath | None = None) -> list[r.Trashed]:
        """List the trash, the oldest first; with `below`, what was at or below that path."""

    @verb(asks=Asks.ANY_CLUSTER)
    def restore(self, what: AnyPath, to: AnyPath | None = None) -> builtins.list[r.Trashed]:
        """Move the thing with this id out of the trash, or the newest of each file at or below this path. It goes where it
        was, or into the folder `to`. Nothing is overwritten. `stored_at` says where each is now."""

    @verb(asks=Asks.EACH_CLUSTER)
    def empty(self, below: AnyPath | None = None) -> builtins.list[r.Trashed]:
        """Delete what is in the trash for good, and return it."""


class Links(Subject):
    @verb()
    def create(
        self,
        shared: str,
        *,
        valid_seconds: int = WEEK_SECONDS,
        torrent: AnyPath | None = None,
        on_progress: r.OnProgress | None = None,
    ) -> r.GuestLinkReport:
        """Make a guest link: a URL under which anybody can fetch a file from this peer. The owner must allow that.

        `torrent` is the path of a new .torrent file to write, which has the link as its web seed.
        """

    @verb(page=True, asks=Asks.ANY_CLUSTER)
    def revoke(self, link: str) -> r.GuestLinkReport:
        """Revoke a public link, given by its id or URL, and abort the transfers that use it."""

    @verb(page=True, asks=Asks.EACH_CLUSTER)
    def list(self) -> list[r.GuestLinkReport]:
        """List the public links of this device."""
