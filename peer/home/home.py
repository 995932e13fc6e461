"""The layout and the lock of a home, its saved manifests, and the record of which cluster and user it belongs to.

    HOME/lock               flock held by the daemon; contains its process id
    HOME/trimaran-release   the latest release that has used the home
    HOME/.gitignore         keeps the home out of Git
    HOME/peer.key           the device's private key
    HOME/peer.pem           the device's certificate, renewed automatically
    HOME/login.pem          the login key and its certificate, with which the device authenticates to the trackers
    HOME/next-login.pem     a new login key, until the trackers have enrolled it
    HOME/login.json         the logged-in user
    HOME/pending-user       the user of a login that `start` or `join` has yet to complete
    HOME/next-identity/     the staged key and login of a cloned home
    HOME/cluster.json       the home's cluster and user
    HOME/state.db           the state database (SQLite)
    HOME/manifests/         manifests and their pages, named by their hashes
    HOME/history/           the chunks of the history store
    HOME/restored/          the files that `restore` has collected, until the history store absorbs them
    HOME/version-cache/     the default version cache
    HOME/ca-pins.json       the pins by which a cache's versions are recognized as those of the home's cluster
    HOME/cache-users        locked by the programs that have called `cached_path`
    HOME/dht-nodes/         DHT nodes that have responded
    HOME/control.sock       the daemon's RPC socket
    HOME/peer.log           the log
    HOME/background.log     the standard error of an on-demand daemon

Of these files, other local users can read only the certificate, whatever the mode of the folder.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Container, Iterable, Sequence
from itertools import chain
from pathlib import Path

import msgspec

from cluster.api.signatures import signer_of
from cluster.client.faults import Location
from peer.home.migrations import MIGRATION_STEPS, write_format_number
from peer.manifest import Manifest
from peer.manifest_folder import HASH_GLOB, PAGE_SUFFIX, ManifestFolder
from peer.paths import staging_name
from state_machine.schema.names import ANY_KEY, is_key_user, name_error
from trimaran.errors import ConflictError, UsageError
from trimaran.home import HOME_FORMAT, SIGN_IN_FILE, STATE_FILE, has_tracker
from trimaran.key_directories import make_key_directory
from trimaran.network.addresses import is_local_url
from trimaran.structs import FrozenStruct
from trimaran.system import locks
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import make_private_folder, reject_foreign_home
from trimaran.version_cache import CACHE_DIRECTORY

KEY_FILE = "peer.key"
LOGIN_FILE = "login.pem"
PENDING_USER_FILE = "pending-user"
UNUSED_SECONDS = 3600.0  # The minimum age at which an unreferenced manifest is deleted.


class HomeInUseError(ConflictError):
    """Another process has locked the home."""


class Home:
    """A home folder, which is created if it is missing. Call `lock` before changing anything in it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.expanduser().absolute()
        self.key_file = self.folder / KEY_FILE
        self.certificate_file = self.folder / "peer.pem"
        self.login_file = self.folder / LOGIN_FILE
        self.sign_in_file = self.folder / SIGN_IN_FILE
        self.next_identity = self.folder / "next-identity"
        self.state_file = self.folder / STATE_FILE
        self.manifests = self.folder / "manifests"
        self.default_cache = self.folder / CACHE_DIRECTORY
        self.restored = self.folder / "restored"
        self.manifest_folder = ManifestFolder(self.manifests)
        self._lock: int | None = None  # The descriptor of the lock file, while it is locked.
        self._lock_count = 0
        try:
            # The user may have chosen an existing folder, so its mode is left unchanged.
            make_private_folder(self.folder, parents=True)
            reject_foreign_home(self.folder)
            HOME_FORMAT.check(self.folder)
            make_key_directory(self.folder)
            make_private_folder(self.manifests)
            with contextlib.suppress(PermissionError):
                self.manifests.chmod(0o700)
        except OSError as error:
            raise UsageError(
                f"The home {self.folder} cannot be created: {error.strerror}.",
                code="home-unusable",
                hint="Choose a writable folder with --home.",
            ) from error

    def lock(self) -> None:
        """Lock the home without waiting, and migrate it. Calls nest, and each needs an `unlock`.

        Raises `HomeInUseError`, `UsageError` for a format that this release cannot read, and `OSError`.
        """
        if self._lock is not None:
            self._lock_count += 1
            return
        try:
            descriptor = locks.lock_pid_file(self.folder / "lock")
        except locks.LockedError as error:
            process = f" (process {error.holder})" if error.holder else ""
            raise HomeInUseError(
                f"The home {self.folder} is in use by another process{process}.",
                code="home-in-use",
                hint="Wait for it to exit, or use a different home with --home.",
            ) from error
        self._lock, self._lock_count = descriptor, 1
        try:
            HOME_FORMAT.migrate(self.folder, MIGRATION_STEPS, write_format_number)
        except BaseException:
            self.unlock()
            raise
        # Delete the temporary files that a killed process left behind.
        for unfinished in self.folder.glob(".*.new"):
            unfinished.unlink(missing_ok=True)
        for staging in self.restored.glob(staging_name("?" * 16)):
            shutil.rmtree(staging, ignore_errors=True)

    def unlock(self) -> None:
        """Undo one call of `lock`. The last one releases the lock."""
        self._lock_count -= 1
        if self._lock is not None and not self._lock_count:
            os.close(self._lock)
            self._lock = None

    def manifest_file(self, manifest_id: str) -> Path:
        return self.manifests / manifest_id

    def save_manifest(self, manifest: Manifest) -> None:
        """Write a manifest durably. Blocks. Raises `OSError`."""
        self.manifest_folder.save(manifest)

    def touch_manifest(self, manifest: Manifest) -> None:
        """Touch a saved manifest so that it is not deleted as unused, or save it again. Blocks. Raises `OSError`."""
        try:
            os.utime(self.manifest_file(manifest.id))
        except FileNotFoundError:
            self.save_manifest(manifest)

    def load_manifest(self, manifest_id: str) -> Manifest | None:
        """Return a saved manifest, or None if it is missing or corrupt. Blocks."""
        return self.manifest_folder.load(manifest_id, is_checked=True)

    def expire_manifests(self, manifest_ids: Iterable[str]) -> None:
        """Let `delete_unused_manifests` delete these manifests even if they are young. Blocks."""
        for manifest_id in manifest_ids:
            with contextlib.suppress(FileNotFoundError):
                os.utime(self.manifest_file(manifest_id), (0, 0))

    def delete_unused_manifests(self, needed: Container[str]) -> None:
        """Delete the manifests that are not `needed`. Raises OSError.

        Manifests younger than an hour stay: they may belong to a share or download that has no record yet.
        """
        oldest = time.time() - UNUSED_SECONDS
        for file in self.manifests.glob(f"*{HASH_GLOB}*"):
            with contextlib.suppress(FileNotFoundError):  # A temporary file may have been renamed meanwhile.
                if file.suffix != PAGE_SUFFIX and file.name not in needed and file.stat().st_mtime < oldest:
                    file.unlink()
        self.manifest_folder.delete_unused_pages()


_CLUSTER_FILE = "cluster.json"


class HomeCluster(FrozenStruct):
    """The content of `cluster.json`: the home's user, and the addresses of all trackers of its cluster.

    Clients fall back to these addresses when the configured trackers are unreachable. The file survives a logout. It
    grants no trust: trackers are authenticated by the CA.
    """

    user: str
    trackers: tuple[str, ...]
    # Key fingerprints of the current nodes. Only they may announce an address change.
    node_keys: tuple[str, ...] = ()
    node_urls: tuple[str, ...] = ()  # Those of `trackers` that the membership lists.
    former_node_keys: tuple[str, ...] = ()  # Those of removed nodes, which no handover brings back.
    # The last tracker to respond is embedded in a member's home, so its address may change.
    is_in_a_home: bool = False
    discovery_key: str = ""  # With this key, the device finds the trackers in the DHT.
    # The public URLs of each node in a home, by key, as of the last status from a node with a quorum.
    public_urls: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    # Those of removed nodes. A call would tell the former owner where this device is.
    former_node_urls: tuple[str, ...] = ()
    # Where each node runs. It is saved because the devices must be named when none of them answers.
    nodes: tuple[Location, ...] = ()

    def locations(self) -> list[Location]:
        """Return where the nodes run. A record from an earlier release knows at most that one is in a home."""
        return list(self.nodes) or ([Location("", is_in_home=True)] if self.is_in_a_home else [])

    def succeeding(self, previous: HomeCluster) -> HomeCluster:
        """Return this record with what the previous one knows about removed nodes, and what its status has left out."""
        former_keys = {*previous.former_node_keys, *previous.node_keys} - set(self.node_keys)
        public_urls = {
            key: urls or previous.public_urls.get(key, ()) for key, urls in self.public_urls.items()
        }
        public_urls = public_urls or previous.public_urls
        current_urls = {*self.node_urls, *chain(*public_urls.values())}
        former_urls = set(previous.former_node_urls)
        # A new tracker that knows no public address may have inherited the port that was forwarded to the old one.
        if not all(map(is_local_url, current_urls)):
            for key in previous.public_urls.keys() - public_urls.keys():
                former_urls.update(previous.public_urls[key])
        named = {node.id: node for node in previous.nodes if node.user}
        return msgspec.structs.replace(
            self,
            nodes=tuple(node if node.user else named.get(node.id, node) for node in self.nodes),
            former_node_keys=tuple(sorted(former_keys)),
            public_urls=public_urls,
            former_node_urls=tuple(sorted(former_urls - current_urls)),
            discovery_key=self.discovery_key or previous.discovery_key,
        )

    def is_successor(self, key: str, handover: str) -> bool:
        """Return whether a current node has handed over to the node with this key, which was not removed since."""
        return key not in self.former_node_keys and signer_of(handover, "handover", key) in self.node_keys

    def save(self, home: Path) -> None:
        """Write the file durably. Blocks. Raises `OSError`."""
        write_durably(home / _CLUSTER_FILE, msgspec.json.encode(self), mode=0o600)


def home_cluster(home: Path, trackers: Sequence[str]) -> HomeCluster | None:
    """Return the home's cluster, or None before the first login or if none of `trackers` belongs to it."""
    cluster = load_cluster(home)
    return None if cluster is None or set(trackers).isdisjoint(cluster.trackers) else cluster


def check_home_owner(home: Path, trackers: Sequence[str], user: str) -> None:
    """Raise `ConflictError` if the home belongs to a different user.

    Call this before registering. The new account could not log in from this home, and its name would stay taken.
    """
    if name_error(user, "user") is not None:
        return  # The trackers will reject the name with a specific error.
    cluster = home_cluster(home, trackers)
    if cluster is not None and cluster.user != user:
        raise ConflictError(
            f"The home {home} belongs to {cluster.user}. No account was created.",
            code="home-of-another-user",
            hint=f"Use a separate home for {user}, with --home DIR or TRIMARAN_HOME.",
        )


def check_home_account_type(home: Path, user: str) -> None:
    """Raise `ConflictError` if an access key would log in on a person's home, or the reverse. Blocks."""
    owner = last_signed_in_user(home)
    if owner is not None:
        is_mixed = is_key_user(owner) != is_key_user(user)
    else:  # No login has completed, but a person may have begun to set up the home.
        has_account = any((home / name).exists() for name in (PENDING_USER_FILE, SIGN_IN_FILE))
        is_mixed = is_key_user(user) and (has_account or has_tracker(home))
    if is_mixed:
        raise ConflictError(
            f"The home {home} belongs to {owner or 'a person'}, and a person cannot share a home with an access key. Nothing was done.",
            code="home-of-another-user",
            hint="Use a different home, with --home DIR or TRIMARAN_HOME. To act as a person, unset TRIMARAN_KEY.",
        )


def record_owner_name(user: str) -> str:
    """Return the owner name in the home's records. Access keys share one, so that a new key inherits them."""
    return ANY_KEY if is_key_user(user) else user


def last_signed_in_user(home: Path) -> str | None:
    """Return the user who last logged in on this home, or None before the first login."""
    cluster = load_cluster(home)
    return None if cluster is None else cluster.user


def load_cluster(home: Path) -> HomeCluster | None:
    """Return the content of `cluster.json`, or None if it is missing or corrupt. Blocks."""
    try:
        return msgspec.json.decode((home / _CLUSTER_FILE).read_bytes(), type=HomeCluster)
    except OSError, msgspec.DecodeError:
        return None


def has_signed_in(home: Path) -> bool:
    """Return whether a user has ever logged in on this home."""
    return (home / _CLUSTER_FILE).exists()


def discovered_trackers(home: Path, trackers: Sequence[str]) -> tuple[str, ...]:
    """Return all trackers that are saved for the cluster to which `trackers` belong."""
    cluster = home_cluster(home, trackers)
    return cluster.trackers if cluster is not None else ()


def former_tracker_urls(home: Path) -> tuple[str, ...]:
    """Return the URLs that a client should avoid, although an invite may have put one into the settings."""
    cluster = load_cluster(home)
    return cluster.former_node_urls if cluster is not None else ()
