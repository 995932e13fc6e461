"""The verbs for shared files, their downloads, and their guest links. `shared` is always GROUP/NAME."""

from __future__ import annotations

import builtins

from trimaran import reports as r
from trimaran.verbs.groups import WEEK_SECONDS
from trimaran.verbs.verb import AnyPath, Asks, Subject, verb


class Files(Subject):
    @verb(page=True, repeatable=True)
    def info(self, shared: str) -> r.FileInfo:
        """Show a shared file and the peers that have it."""

    @verb(page=True, repeatable=True)
    def list_folder(self, shared: str) -> list[r.FolderFile]:
        """List the files in a shared folder; with GROUP/NAME/PATH, those below that path."""

    @verb(page=True)
    def unshare(self, shared: str, *, force: bool = False) -> r.Done:
        """Stop sharing a file from this peer. No copy is deleted.

        Without `force`, it is refused with the code `last-copy` if the trackers know of no other copy.
        """

    @verb(repeatable=True)
    def remove(self, shared: str) -> r.Done:
        """Remove a file from its group (who shared it, and admins). With GROUP/NAME@N, withdraw only that earlier
        version (also its author). Members' copies stay, and keepers hold it for 30 days."""

    @verb(repeatable=True)
    def removed(self, group: str) -> list[r.RemovedFile]:
        """List the removed files of a group with the keepers that hold them, the oldest first. A plain member sees
        only those that were removed since they joined."""

    @verb(repeatable=True)
    def restore(self, shared: str, *, file_id: int | None = None, forgotten: bool = False) -> r.SharedFile:
        """Bring back a removed file with its history: the latest of its name, or the one with `file_id` (admins).

        With `forgotten`, publish the versions that this peer keeps and the trackers have forgotten.
        """

    @verb()
    def purge(self, shared: str, *, file_id: int | None = None, forgotten: bool = False) -> r.Done:
        """Let the keepers delete a removed file now (admins). If several have had its name, give its `file_id`.

        With `forgotten`, let go the versions that this peer keeps and the trackers have forgotten.
        """

    @verb(repeatable=True)
    def versions(self, shared: str) -> list[r.SharedFile]:
        """List the versions of a file, the oldest first."""

    @verb(repeatable=True)
    def diff(self, shared: str, other: str | None = None) -> list[r.Difference]:
        """List the files in which two versions (GROUP/NAME@N) differ. Without `other`, compare with the current one."""

    @verb(repeatable=True)
    def revert(self, shared: str, *, message: str = "") -> r.SharedFile:
        """Publish the content of GROUP/NAME@N as a new version. Refused unless a running peer has all of it."""

    @verb(repeatable=True)
    def rename(self, shared: str, new_name: str) -> r.RenamedFile:
        """Give a file another name in its group (who shared it, and admins). Followers rename their copies.

        Versions get new numbers if the new name has had theirs; see `renumbered`.
        """

    @verb()
    def forget(self, group: str) -> int:
        """Remove the shares, downloads and following of a group that was deleted, or that you are no member of any
        more. Complete files stay. Return how many were removed."""

    @verb(repeatable=True)
    def list(self, group: str | None = None) -> list[r.SharedFile]:
        """List the files of a group. The group may be left out if you are in only one."""


class Downloads(Subject):
    @verb(page=True, repeatable=True)
    def pause(self, shared: str) -> r.Done:
        """Pause a download. Complete pieces are kept, and stay shared."""

    @verb(page=True, repeatable=True)
    def resume(self, shared: str) -> r.Done:
        """Resume a paused download."""

    @verb(page=True)
    def cancel(self, shared: str) -> r.Done:
        """Cancel a download, and delete its unfinished file."""

    @verb(repeatable=True)
    def verify(self, shared: str) -> r.PsRow:
        """Read a share or download again, and check every byte. Raises `IntegrityError` if it has changed."""


class Trash(Subject):
    """What new versions have replaced or dropped on this computer. It stays for 30 days."""

    @verb(repeatable=True, asks=Asks.EACH_CLUSTER)
    def list(self, below: AnyPath | None = None) -> list[r.Trashed]:
        """List the trash, the oldest first; with `below`, what was at or below that path."""

    @verb(asks=Asks.ANY_CLUSTER)
    def restore(self, what: AnyPath, to: AnyPath | None = None) -> builtins.list[r.Trashed]:
        """Move the thing with this id out of the trash, or the newest of each file at or below this path. It goes where it
        was, or into the folder `to`. Nothing is overwritten. `stored_at` says where each is now."""

    @verb(asks=Asks.EACH_CLUSTER)
    def empty(self, below: AnyPath | None = None) -> builtins.list[r.Trashed]:
        """Delete what is in the trash for good, and return it."""


class GuestLinks(Subject):
    @verb()
    def create(
        self,
        shared: str,
        *,
        valid_seconds: int = WEEK_SECONDS,
        torrent: AnyPath | None = None,
        metalink: AnyPath | None = None,
        seed: bool = False,
        on_progress: r.OnProgress | None = None,
    ) -> r.GuestLinkReport:
        """Make a guest link: a URL under which anybody can fetch a file from this peer. The owner must allow that.

        `torrent` and `metalink` are new files that describe the link for download programs. With `seed`, the peer also
        serves the torrent by BitTorrent's own protocol.
        """

    @verb(asks=Asks.ANY_CLUSTER)
    def end(self, link: str) -> r.GuestLinkReport:
        """End a guest link, given by its id or URL, and all transfers that use it."""

    @verb(repeatable=True, asks=Asks.EACH_CLUSTER)
    def list(self) -> list[r.GuestLinkReport]:
        """List the guest links of this peer."""
