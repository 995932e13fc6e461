"""`connect`, and the `Client` that it returns: the most common verbs, and the subjects that have the others."""

from __future__ import annotations

import functools
import os
import stat
import tempfile
import unicodedata
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO, Concatenate, ParamSpec, Self, TypeVar

import msgspec

from trimaran import reports as r
from trimaran.at_login import do_not_start_at_login, start_at_login
from trimaran.clusters import Clusters
from trimaran.connection import Connection
from trimaran.errors import TrimaranError as TrimaranError
from trimaran.errors import usage_error
from trimaran.hints import command_line
from trimaran.home import other_homes
from trimaran.open_file import OpenFile
from trimaran.processes import stop_daemon
from trimaran.settings import PATH_KEYS, ConfigEntry, HomeOptions, absolute_path, key_in_environment
from trimaran.spool import NOTHING_KEPT, Spool, not_saved
from trimaran.values import Source, parse_path_in_group, pattern_of, source_of
from trimaran.verbs.account import Account
from trimaran.verbs.devices import Devices
from trimaran.verbs.files import Files, Links, Transfers, Trash
from trimaran.verbs.groups import Groups, Invites, Keys
from trimaran.verbs.members import Members
from trimaran.verbs.replicas import Replicas
from trimaran.verbs.sync import Sync
from trimaran.verbs.verb import AnyPath, Asks, Subject, verb

P = ParamSpec("P")
R = TypeVar("R")


class Client(Subject):
    """All that a member can do, in all clusters of a home. Make one with `connect`.

    Methods block, never print or ask, and raise `TrimaranError`. Ctrl-C cancels a call, and keeps what is complete.
    Callbacks run in the calling thread. Threads and forked processes may share a client.
    """

    def __init__(self, clusters: Clusters) -> None:
        super().__init__(clusters)
        self._clusters = clusters
        self.home: Path = clusters.first.options.home_folder
        self.account = Account(clusters)
        self.files = Files(clusters)
        self.groups = Groups(clusters)
        self.invites = Invites(clusters)
        self.keys = Keys(clusters)
        self.members = Members(clusters)
        self.devices = Devices(clusters)
        self.links = Links(clusters)
        self.replicas = Replicas(clusters)
        self.sync = Sync(clusters)
        self.transfers = Transfers(clusters)
        self.trash = Trash(clusters)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel the calls of other threads, and all later ones. The daemon stays while it shares or syncs something."""
        self._clusters.close()

    def clusters(self) -> list[Client]:
        """Return a client for each cluster of the home, which knows no other. Closing this client closes them."""
        return [
            Client(Clusters(each, has_others=False))
            for each in (self._clusters.first, *self._clusters.others())
        ]

    # --- files ----------------------------------------------------------------------------------

    @verb(page=True, asks=Asks.UNAMBIGUOUS_GROUP)
    def share(
        self,
        path: AnyPath,
        group: str | None = None,
        *,
        name: str | None = None,
        replace: bool = False,
        force: bool = False,
        message: str = "",
        exclude: Sequence[str] = (),
        allow_secrets: Sequence[str] | None = None,
        watch: bool | None = None,
        dereference: bool | None = None,
        creates_group: bool = True,
        wait: bool = False,
        timeout_seconds: float | None = None,
        on_progress: r.OnProgress | None = None,
    ) -> r.ShareReport:
        """Share a file or a folder with a group, which may be left out if you are in only one.

        Files that match a pattern of `exclude` (as in `.gitignore`) are left out. A folder with files that look secret
        is rejected (`secrets`), unless patterns of `allow_secrets` match them all. Each detail of that error is
        `PATTERN: REASON`. A `path` that is a single file is checked only if `allow_secrets` is not None.

        With `watch`, the peer shares the folder again when it has changed. With `replace`, it is
        the new version of its name, and keeps the choices of the earlier one: None leaves a choice as it is. `message` is
        one line about this version. A copy that lacks a newer version of another member is refused (`stale-copy`), because
        it would undo that; `force` replaces it anyway.

        A symbolic link that leads out of the folder is refused; with `dereference`, what it points to is shared.

        A group that does not exist is created. Without `creates_group` that is refused (`new-group`), unless it is your
        first one.

        With `wait`, return when as many keepers hold the version as the group wants. Without a keeper on another computer
        nothing is shared (`no-keeper`). After `timeout_seconds` of waiting it raises `UnfinishedError`, and stays shared.

        While no tracker answers, the report says `is_waiting`, and the peer shares the path when one is back. With `wait`,
        the call waits for that, too, and only then learns whether there is a keeper.
        """

    def share_stream(
        self,
        source: BinaryIO,
        name: str,
        group: str | None = None,
        *,
        replace: bool = False,
        message: str = "",
        creates_group: bool = False,
        wait: bool = False,
        timeout_seconds: float | None = None,
        on_progress: r.OnProgress | None = None,
    ) -> r.ShareReport:
        """Share all that can be read from `source`, such as a pipe. The options are those of `share`.

        It is saved in `~/Trimaran/GROUP`, as the report's `saved_at` says. The copy of the earlier version there goes to the
        trash. What can be refused is refused before anything is read. An empty input is refused, too (`empty-input`). After a
        later error the input stays on the disk, and the error's `details` say where.
        """
        group = group or self._clusters.only_group()
        name = unicodedata.normalize("NFC", name)
        folder = Path(self._folder_for_copy(group, name, replace, message, creates_group, wait))
        try:
            with Spool(folder) as spool:
                spool.fill(source, name, on_progress)
                path = spool.keep_as(name)
        except OSError as error:
            raise not_saved(error, folder) from error
        except KeyboardInterrupt as error:
            error.add_note(NOTHING_KEPT)
            raise
        shared: list[r.ShareReport] = []
        try:
            return self._share_copy(
                path,
                group,
                name,
                replace=replace,
                message=message,
                wait=wait,
                timeout_seconds=timeout_seconds,
                on_progress=on_progress,
                on_shared=shared.append,
            )
        except (TrimaranError, KeyboardInterrupt) as error:
            if shared and not shared[0].is_waiting:
                fate = f"{group}/{name} is shared. It is saved as {shared[0].saved_at}."
            elif not path.exists():  # it was shared and moved, or a later input has taken its turn
                fate = f"To see whether it was shared: {command_line('log', f'{group}/{name}')}"
            elif shared and (isinstance(error, KeyboardInterrupt) or error.code == "timeout"):
                fate = f"The input waits in {path}. This peer shares it when a tracker answers."
            else:
                again = command_line("share", path, group=group, name=name, replace=replace)
                fate = f"The input is kept in {path}. To share it from there: {again}"
            for note in (fate, *(shared[0].warnings if shared else ())):
                error.add_note(note)
                if isinstance(error, TrimaranError):
                    error.details += (note,)
            raise

    @verb(asks=Asks.UNAMBIGUOUS_GROUP)
    def _folder_for_copy(
        self, group: str, name: str, replace: bool, message: str, creates_group: bool, wait: bool
    ) -> str:
        """Refuse all that can be known without the content. Return the folder in which to save it."""

    @verb(asks=Asks.UNAMBIGUOUS_GROUP)
    def _share_copy(
        self,
        path: AnyPath,
        group: str,
        name: str,
        *,
        replace: bool,
        message: str = "",
        wait: bool = False,
        timeout_seconds: float | None = None,
        on_progress: r.OnProgress | None = None,
        on_shared: Callable[[r.ShareReport], None] | None = None,
    ) -> r.ShareReport:
        """Share a file that was saved only for this, and move it to its name. `on_shared` comes before the wait."""

    def get(
        self,
        shared: str,
        to: AnyPath = ".",
        *,
        include: Sequence[str] = (),
        replace: bool = False,
        checksum: bool = False,
        down_bytes_per_second: int = 0,
        meeting: r.Meeting = r.NO_MEETING,
        on_progress: r.OnProgress | None = None,
        on_note: r.OnNote | None = None,
    ) -> r.GetReport:
        """Download into the folder `to`, and return when all is there and verified. A second call fetches what is missing.

        `shared` is GROUP/NAME, GROUP/NAME@N for a version, GROUP/NAME/PATH for a part of a folder, or a link that `send` made. `include` takes just
        the files that match these patterns (as in `.gitignore`). `replace` brings what is there to this version; what it
        replaces goes to the trash, and files that you added stay. `checksum` adds the SHA-256 of a single file. `meeting` says
        where else the peers of a link look for each other.
        """
        choices = r.GetChoices(
            only=include,
            replace=replace,
            checksum=checksum,
            down_bytes_per_second=down_bytes_per_second,
            umask=own_umask(),
        )
        if (source := source_of(shared := str(shared))) is Source.TORRENT:
            raise usage_error("That is a magnet link or a torrent file.", "Download it with `get_torrent`.")
        if source is Source.FILE_LINK:
            return self.receive(
                shared, to, choices, meeting=meeting, on_progress=on_progress, on_note=on_note
            )
        group, name, path = parse_path_in_group(shared)
        if path and include:
            raise usage_error(
                "`include` is for a whole folder.", f"Begin its patterns with /{path}/ instead."
            )
        if path:
            choices = msgspec.structs.replace(choices, only=(pattern_of(path),))
        return self._get(group, name, to, choices, on_progress)

    @verb()
    def _get(
        self, group: str, name: str, to: AnyPath, choices: r.GetChoices, on_progress: r.OnProgress | None
    ) -> r.GetReport:
        """`get` from a group."""

    def open(self, shared: str | r.Entry) -> OpenFile:
        """Open GROUP/NAME[@N][/PATH] or an entry as a binary file that can seek. Only what is read is fetched, and verified.

        The file stays at its version, which its `entry` names. Symbolic links within the share are followed. A read is
        short only at the end of the file. If it fails, it raises `TrimaranError`, and can be repeated.
        """
        return OpenFile(self.files, self.files.find_file(shared))

    @verb(page=True)
    def unshare(self, shared: str, *, force: bool = False) -> r.Done:
        """Stop serving GROUP/NAME from this device. No file is deleted.

        Without `force`, raises `ConflictError` (`last-copy`) if the trackers know of no other copy.
        """

    @verb()
    def ls(self, group: str | None = None) -> list[r.SharedFile]:
        """List the shares of a group, which may be left out if you are in only one."""

    @verb(page=True)
    def log(self, shared: str) -> list[r.SharedFile]:
        """List the versions of GROUP/NAME, oldest first."""

    @verb(page=True)
    def diff(self, shared: str, other: str | None = None) -> list[r.Difference]:
        """List the files that differ between two versions (GROUP/NAME@N). `other` defaults to the current version."""

    @verb(page=True)
    def mv(self, shared: str, new_name: str) -> r.RenamedFile:
        """Rename a share within its group (its owner, and admins). Synced folders follow the rename.

        Version numbers are never reused under one name, so the versions may get new numbers; see `renumbered`.
        """

    @verb(page=True)
    def rm(self, shared: str) -> r.Done:
        """Delete a share from its group (its owner, and admins), or withdraw the earlier version GROUP/NAME@N.

        Working copies stay. Replicas retain a deleted share for 30 days; without a replica it cannot be restored.
        """

    @verb()
    def purge(self, shared: str, *, file_id: int | None = None, orphaned: bool = False) -> r.Done:
        """Let the replicas erase a deleted share now (admins). If several had this name, pass its `file_id`.

        With `orphaned`, erase the versions on this device's replica that the trackers lost in a restore.
        """

    @verb(page=True)
    def restore(
        self, shared: str, *, message: str = "", file_id: int | None = None, orphaned: bool = False
    ) -> r.RestoredFile:
        """Bring back an earlier version or a deleted share.

        GROUP/NAME@N publishes the content of version N as a new version with this `message`. An online device must
        have all of it. A send-only folder on this device is updated too; if that fails, `warnings` says why.

        GROUP/NAME restores a deleted share with its history (admins): the latest of that name, or the one with
        `file_id`. With `orphaned`, it publishes the versions on this device's replica that the trackers lost in a restore.
        """

    @verb()
    def verify(self, shared: str) -> r.PsRow:
        """Check every byte of this device's copy of GROUP/NAME. Raises `IntegrityError` if it has changed."""

    @verb(page=True)
    def rollout(
        self,
        shared: str,
        *,
        key: str = "",
        wait: bool = False,
        timeout_seconds: float | None = None,
        on_progress: Callable[[r.Rollout], None] | None = None,
    ) -> r.Rollout:
        """Show how far the followers are with GROUP/NAME, or with GROUP/NAME@N. A later version counts, too.

        With `key`, only the computers of the access key with that name count.

        With `wait`, return when all are done, but for those that do not want it or have been off for an hour. It raises
        `ConflictError` (`rollout-failed`) when one has failed and none is fetching, `NotFoundError` (`no-followers`) when
        there is none, and `UnfinishedError` after `timeout_seconds`. Their `details` name the computers.
        """

    # --- files for people without an account ----------------------------------------------------

    @verb()
    def send(
        self,
        path: AnyPath,
        *,
        on_ready: Callable[[r.SendReport], None] | None,
        name: str | None = None,
        valid_seconds: int | None = None,
        exclude: Sequence[str] = (),
        allow_secrets: Sequence[str] = (),
        dereference: bool = False,
        new_link: bool = False,
        port: int | None = None,
        addresses: Sequence[str] = (),
        map_port: bool = False,
        up_bytes_per_second: int = 0,
        meeting: r.Meeting = r.NO_MEETING,
        on_progress: r.OnProgress | None = None,
        on_note: r.OnNote | None = None,
    ) -> None:
        """Serve a file or a folder to everyone with its link, for `valid_seconds` or until Ctrl-C. `on_ready` gets the link.

        `name` is what the receivers get; else the path's own name. `up_bytes_per_second` overrides `limit_upload`.

        The same path has the same link next time, unless `new_link`. `addresses` (HOST:PORT) replace those of this
        computer in the link. After `on_ready`, `on_progress` reports each receiver, with its address as `name`.
        """

    @verb()
    def receive(
        self,
        link: str,
        to: AnyPath,
        choices: r.GetChoices,
        *,
        seed: bool = False,
        meeting: r.Meeting = r.NO_MEETING,
        on_ready: Callable[[r.GetReport], None] | None = None,
        on_progress: r.OnProgress | None = None,
        on_note: r.OnNote | None = None,
    ) -> r.GetReport:
        """`get` for a link that `send` made. Calls `on_ready` when the file is complete, and then passes it on while
        others download it; with `seed`, until Ctrl-C."""

    @verb()
    def read_link(
        self,
        link: str,
        *,
        on_data: Callable[[bytes], None],
        on_ready: Callable[[r.Entry], None] | None = None,
        meeting: r.Meeting = r.NO_MEETING,
    ) -> None:
        """`files.read` for a link that `send` made of one file. `on_ready` gets its name and size first."""

    def get_torrent(
        self,
        source: AnyPath,
        to: AnyPath = ".",
        *,
        down_bytes_per_second: int = 0,
        on_progress: r.OnProgress | None = None,
    ) -> r.TorrentReport:
        """Download a magnet link or a torrent file. Everyone who takes part sees this computer's address. Needs the extra
        `torrent`."""
        if not (text := os.fspath(source)).startswith("magnet:"):
            text = str(Path(text).expanduser().absolute())
        return self._get_torrent(text, to, down_bytes_per_second, on_progress)

    @verb()
    def _get_torrent(
        self, source: str, to: AnyPath, down_bytes_per_second: int, on_progress: r.OnProgress | None
    ) -> r.TorrentReport:
        """`get_torrent`, for a source that does not depend on the current folder."""

    # --- this machine ---------------------------------------------------------------------------

    def start(
        self,
        *,
        name: str | None = None,
        tracker_port: int | None = None,
        at_login: bool = False,
        on_note: r.OnNote | None = None,
        **settings: str | bool | None,
    ) -> r.StartReport:
        """Keep the daemons of the home running until `stop`. `settings`, such as `listen=`, are saved if they work.

        A home without an account needs your `name` (`name-needed`). If it knows no cluster, it gets a tracker too.
        `at_login` installs a service of the user that starts the daemon.
        """
        report = self._start(
            self._clusters.first.options.with_flags(**settings).overrides, name, tracker_port, on_note
        )
        if not at_login:
            return report
        for home in other_homes(self.home):
            start_at_login(home)
        return msgspec.structs.replace(report, login_file=str(start_at_login(self.home)))

    @verb()
    def _start(
        self,
        overrides: dict[str, ConfigEntry],
        name: str | None,
        tracker_port: int | None,
        on_note: r.OnNote | None,
    ) -> r.StartReport:
        """The part of `start` that runs in the daemon."""

    def stop(self) -> bool:
        """Stop the daemons of the home, and its tracker if it has one. Return whether any was running."""
        was_running = False
        for home in (*other_homes(self.home), self.home):
            do_not_start_at_login(home)
            was_running |= stop_daemon(home)
        return was_running

    @verb(page=True)
    def join(
        self,
        link: str,
        *,
        name: str | None = None,
        takes_group_name: bool = False,
        tracker_port: int | None = None,
        on_note: r.OnNote | None = None,
    ) -> r.JoinReport:
        """Use a link: enter a group, sign in on this computer, or get a tracker. Then the peer runs until `stop`.

        A cluster in which the home has no account needs your `name` (`name-needed`). A link takes its name from a group of
        another cluster only with `takes_group_name` (`group-name-taken`). Without `name`, a tracker link signs in as its maker.
        """

    @verb()
    def status(self) -> r.Status:
        """Show what runs, whether others reach this peer, and who asks to join."""

    @verb()
    def trackers(self) -> r.Trackers:
        """Show the trackers of the cluster. Needs no account."""

    def config(self, key: str | None = None, value: str | None = None) -> list[ConfigEntry]:
        """Return all settings, or only `key`, each with its value and source. With `value`, change the setting first.

        A value is written as on the command line, and an empty one restores the default. It is saved in the home's
        `config.toml`. Raises `UsageError` for an unknown key (`unknown-setting`) or an invalid value.
        """
        return self._config(key, absolute_path(value) if value and key in PATH_KEYS else value)

    @verb()
    def _config(self, key: str | None, value: str | None) -> list[ConfigEntry]:
        """`config`, for a value that does not depend on the working directory."""

    @verb(page=True)
    def limits(
        self, *, up_bytes_per_second: int | None = None, down_bytes_per_second: int | None = None
    ) -> r.Limits:
        """Return the settings `limit_upload` and `limit_download` as numbers, after changing those that are not None."""

    @verb()
    def ui(self) -> str:
        """Return a single-use URL that opens the web UI in a browser on this device."""

    @verb()
    def _keep_serving(self) -> None:
        """Keep the engine running until this call is cancelled."""


def own_umask() -> int:
    """Return the umask of this process. `os.umask` would change it for a moment, also for other threads."""
    with tempfile.TemporaryDirectory() as folder:
        (probe := Path(folder, "probe")).touch(0o777)
        return 0o777 & ~stat.S_IMODE(probe.stat().st_mode)


def connect(
    home: AnyPath | None = None,
    *,
    trackers: Sequence[str] | None = None,
    ca: AnyPath | None = None,
    key: str | None = None,
) -> Client:
    """Return a client for a home; by default for that of the `trimaran` command. Raises `UsageError` for bad settings.

    `trackers` (URLs) and `ca` (a PEM file) name a cluster for a home that has none yet. What is not given comes from the
    environment (`TRIMARAN_HOME`, `TRIMARAN_TRACKERS`, `TRIMARAN_CA`), and then from the home's settings.

    With an access `key` (or `TRIMARAN_KEY`, `TRIMARAN_KEY_FILE`), the home signs in first: see `Account.use_key`.
    """
    urls = trackers if isinstance(trackers, str) else ",".join(trackers or ())
    try:
        options = HomeOptions(home=os.fspath(home or ""), trackers=urls, ca=os.fspath(ca or "")).resolved()
    except (RuntimeError, ValueError) as error:  # such as ~nobody
        raise usage_error(f"That is no path of a home or a CA: {error}") from None
    if key is not None and not key.strip():
        raise usage_error("`key` is empty. Nothing was done.", "Pass an access key, or None.")
    if key := key or key_in_environment():
        Account(Connection(options)).use_key(key)
        options = options.reloaded()  # The home knows its cluster now.
    return Client(Clusters(Connection(options)))


def _in_default_home(method: Callable[Concatenate[Client, P], R]) -> Callable[P, R]:
    @functools.wraps(functools.partial(method, None), assigned=())  # type: ignore[arg-type]
    def call(*positional: P.args, **named: P.kwargs) -> R:
        with connect() as client:
            return method(client, *positional, **named)

    call.__name__ = call.__qualname__ = method.__name__
    call.__doc__ = method.__doc__
    return call


share = _in_default_home(Client.share)
get = _in_default_home(Client.get)


def open(shared: str | r.Entry) -> OpenFile:
    """`Client.open`, in the default home."""
    return connect().open(shared)  # a client holds nothing between its calls, so it needs no `close`
