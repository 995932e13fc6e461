"""The home: the folder in which a peer keeps what it must not lose.

The session of a command (`peer/session/`) opens the home. This module owns the names of the files in the home, the lock
that keeps a second process out, the saved manifests, and `cluster.json`. The other modules of this folder own the
contents of the other files.

    HOME/lock               locked (flock) by the process that runs this home's peer
    HOME/peer.key           the peer's private key, mode 0600
    HOME/peer.pem           its certificate, renewed automatically
    HOME/session.json       the signed-in user, mode 0600
    HOME/next-identity/     for a moment: the key, password and sign-in that a copied home has got for itself
    HOME/cluster.json       the cluster that the home belongs to, and its user there
    HOME/state.db           copies and their index, settings, keys of pending writes (SQLite, WAL, synchronous=FULL)
    HOME/manifests/ID       manifests, named by their own hash
    HOME/control.sock       the socket on which the running peer answers other commands
    HOME/peer.log           the log
    HOME/background.log     the standard error of an on-demand daemon

`trimaran/home.py` names the files that clients read, too.

Other users of the machine can read none of them but the certificate, whatever mode the folder has.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Container, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster.api.durable_files import write_durably
from peer.manifest import Manifest, ManifestError, OtherManifestError
from state_machine.names import ANY_KEY, is_key_user, name_fault
from trimaran.errors import ConflictError, UsageError
from trimaran.home import STATE_FILE, check_home_format, has_tracker
from trimaran.ownership import refuse_foreign_home

KEY_FILE = "peer.key"
ACCOUNT_FILE = "account.json"
SESSION_FILE = "session.json"
UNUSED_SECONDS = 3600.0  # a manifest that no share or download needs is deleted after so long


class HomeInUseError(ConflictError):
    """Another process has locked the home."""

    def __init__(self, home: Path, pid: str) -> None:
        super().__init__(
            f"The home {home} is in use by another process{f' ({pid})' if pid else ''}.",
            code="home-in-use",
            hint="Wait for it to end, or give this one a home of its own with --home.",
        )


class Home:
    """A home folder. Creates it when it is missing. Call `lock` before changing anything in it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.expanduser().absolute()
        self.key_file = self.folder / KEY_FILE
        self.certificate_file = self.folder / "peer.pem"
        self.session_file = self.folder / SESSION_FILE
        self.next_identity = self.folder / "next-identity"
        self.state_file = self.folder / STATE_FILE
        self.manifests = self.folder / "manifests"
        self._lock: int | None = None
        self._lock_count = 0
        try:
            # The folder itself may be any folder that the user named, so its mode stays.
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            refuse_foreign_home(self.folder)
            check_home_format(self.state_file)
            self.manifests.mkdir(mode=0o700, exist_ok=True)
            with contextlib.suppress(PermissionError):
                self.manifests.chmod(0o700)
        except OSError as error:
            raise UsageError(
                f"The home {self.folder} cannot be created: {error.strerror}.",
                code="home-unusable",
                hint="Choose a folder you may write to with --home.",
            ) from error

    def lock(self) -> None:
        """Lock the home until `unlock` was called as often, or until this process ends. Raises `HomeInUseError`."""
        if self._lock is not None:
            self._lock_count += 1
            return
        descriptor = os.open(self.folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(descriptor)
            raise HomeInUseError(self.folder, f"process {holder}" if holder else "") from error
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._lock, self._lock_count = descriptor, 1
        # Delete the files that a killed process has not finished writing.
        for unfinished in self.folder.glob(".*.new"):
            unfinished.unlink(missing_ok=True)

    def unlock(self) -> None:
        self._lock_count -= 1
        if self._lock is not None and not self._lock_count:
            os.close(self._lock)
            self._lock = None

    # --- manifests ------------------------------------------------------------------------------

    def manifest_file(self, manifest_id: str) -> Path:
        return self.manifests / manifest_id

    def save_manifest(self, manifest: Manifest) -> None:
        """Blocks for a disk sync. Raises OSError."""
        write_durably(self.manifest_file(manifest.id), manifest.encode())

    def keep_manifest(self, manifest: Manifest) -> None:
        """Let a saved manifest count as new. Save it again if it was deleted as unused. Blocks, and raises OSError."""
        try:
            os.utime(self.manifest_file(manifest.id))
        except FileNotFoundError:
            self.save_manifest(manifest)

    def load_manifest(self, manifest_id: str) -> Manifest | None:
        """Return a saved manifest; None if it is missing or damaged. Blocks."""
        try:
            return Manifest.decode(self.manifest_file(manifest_id).read_bytes(), manifest_id, is_checked=True)
        except (OSError, ManifestError, OtherManifestError):
            return None

    def delete_unused_manifests(self, needed: Container[str]) -> None:
        """Delete the manifests that are not `needed`. Raises OSError.

        Manifests younger than an hour stay: they may belong to a share or download that has no record yet.
        """
        oldest = time.time() - UNUSED_SECONDS
        for file in self.manifests.iterdir():
            with contextlib.suppress(FileNotFoundError):  # a temporary file that was renamed meanwhile
                if file.name not in needed and file.stat().st_mtime < oldest:
                    file.unlink()


_CLUSTER_FILE = "cluster.json"


class HomeCluster(Struct, frozen=True, kw_only=True):
    """The content of `cluster.json`: the user that the home belongs to, and the addresses of all trackers of the
    cluster.

    Commands use these addresses when the trackers named in the settings do not answer. The file stays when the user
    signs out. The CA decides which trackers are trusted.
    """

    user: str
    trackers: tuple[str, ...]
    node_keys: tuple[str, ...] = ()  # of the present nodes; only these can announce a move
    is_in_a_home: bool = False  # the tracker that answered last runs on a member's computer, and may move

    def save(self, home: Path) -> None:
        """Blocks for a disk sync. Raises OSError."""
        write_durably(home / _CLUSTER_FILE, msgspec.json.encode(self), mode=0o600)


def home_cluster(home: Path, trackers: Sequence[str]) -> HomeCluster | None:
    """Return the cluster that a home belongs to; None before the first sign-in. Also None if the `trackers` of the
    settings belong to another cluster."""
    cluster = load_cluster(home)
    return None if cluster is None or set(trackers).isdisjoint(cluster.trackers) else cluster


def check_home_is_of(home: Path, trackers: Sequence[str], user: str) -> None:
    """Raise TrimaranError if the home belongs to another user. A new account could not sign in from this home, and
    its name would be taken for ever."""
    if name_fault(user, "user") is not None:
        return  # the trackers refuse the name, and say what is wrong with it
    cluster = home_cluster(home, trackers)
    if cluster is not None and cluster.user != user:
        raise ConflictError(
            f"The home {home} belongs to {cluster.user}. No account was made.",
            code="home-of-another-user",
            hint=f"Name a home for {user} with --home DIR, or with TRIMARAN_HOME for all commands of this terminal.",
        )


def check_kind_of_home(home: Path, user: str) -> None:
    """Raise TrimaranError if an access key would sign in on the home of a person, or the reverse. Blocks."""
    owner = user_of_home(home)
    if owner is not None:
        is_mixed = is_key_user(owner) != is_key_user(user)
    else:
        has_account = any((home / name).exists() for name in (ACCOUNT_FILE, SESSION_FILE))
        is_mixed = is_key_user(user) and (has_account or has_tracker(home))
    if is_mixed:
        raise ConflictError(
            f"The home {home} belongs to {owner or 'a person'}, and a person shares no home with an access key. "
            "Nothing was done.",
            code="home-of-another-user",
            hint="Name another home with --home DIR or TRIMARAN_HOME. To act as a person, unset TRIMARAN_KEY.",
        )


def owner_of_records(user: str) -> str:
    """Return the name under which a home lists its copies and followed groups. A new access key goes on with them."""
    return ANY_KEY if is_key_user(user) else user


def user_of_home(home: Path) -> str | None:
    """Return the user who signed in on this home last; None before the first sign-in."""
    cluster = load_cluster(home)
    return None if cluster is None else cluster.user


def load_cluster(home: Path) -> HomeCluster | None:
    try:
        return msgspec.json.decode((home / _CLUSTER_FILE).read_bytes(), type=HomeCluster)
    except (OSError, msgspec.DecodeError):
        return None


def has_signed_in(home: Path) -> bool:
    """Whether a user has ever signed in on this home."""
    return (home / _CLUSTER_FILE).exists()


def learnt_trackers(home: Path, trackers: Sequence[str]) -> tuple[str, ...]:
    """Return all trackers that are saved for the cluster to which `trackers` belong."""
    cluster = home_cluster(home, trackers)
    return cluster.trackers if cluster is not None else ()
