"""The verbs for shared files, their downloads, and their guest links. `shared` is always GROUP/NAME."""

from __future__ import annotations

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
    def unshare(self, shared: str) -> r.Done:
        """Stop sharing a file from this peer. No copy is deleted."""

    @verb(repeatable=True)
    def remove(self, shared: str) -> r.Done:
        """Remove a file from its group (who shared it, and admins). No copy is deleted."""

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
        """Read a share or download again, and check every piece. Raises `IntegrityError` if it has changed."""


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
