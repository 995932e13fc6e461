"""Result types for synced folders, and for the progress of a rollout.

A synced folder has one share (a named file or folder of a group) or all shares of a group. Depending on its
mode, it downloads new versions, publishes local changes, or does both. The hook is the user's `--exec` command.
A rollout sums up what the syncing devices have reported to the trackers. The status "unwanted" means that the
device's options exclude the share. An access key is a credential that many devices share. A size limit of 0 is
unlimited.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from trimaran.hints import command_line

from .common import Device
from .transfers import (
    Conflict,
    SyncState,
)

SyncMode = Literal["two-way", "receive-only", "mirror", "send-only"]


class SkippedShare(Struct, frozen=True, kw_only=True):
    """A share that a synced folder or a replica skips. `code` is stable, and `reason` is human-readable.

    Codes are those of errors (such as "no-space", "over-quota" and "target-exists"), those of `Progress.reason_code`, and
    "excluded", "not-included", "too-large", "shared-earlier", "deleted-locally", "synced-elsewhere", "pinned", "paused",
    "removed", "rename-blocked", "unsafe-path", "unsafe-link", "local-changes", "unpublished", "stale-copy", "ahead",
    "owner-changed", "busy-paths", "mass-deletion", "hook-failed", "checking", "check-failed", "cannot-switch",
    "in-use", "side-file" and "too-many-versions".
    """

    name: str
    code: str
    reason: str
    is_intentional: bool = False  # Whether the user's own options or actions caused the skip.
    since: str | None = None  # When the version was shared. None if `is_intentional`.


class SyncFolder(Struct, frozen=True, kw_only=True):
    """A synced folder: its options, how many shares are up to date or pending, and which are skipped."""

    group: str
    folder: str
    mode: SyncMode
    name: str = ""  # The share's name, if only one share is synced.
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    max_size_bytes: int = 0
    quota_bytes: int = 0
    # The worst state among its shares that are not skipped by choice.
    sync_state: SyncState = SyncState.WAITING
    # The number of shares whose current version has arrived.
    present: int = 0
    # The number of shares that are being downloaded or published.
    pending: int = 0
    skipped: list[SkippedShare] = []
    behind_since: str | None = None  # When the oldest missing version was shared.
    conflicts: list[Conflict] = []  # Conflict copies, and paths that cannot be received or published.
    unpublished: list[str] = []  # Up to 100 paths with local changes that the group does not have.
    warnings: tuple[str, ...] = ()  # Set only by `sync.add`.
    old_versions: int = 0  # The number of files in the trash.
    old_versions_bytes: int = 0
    reason: str = ""  # Why syncing is stalled. Empty while it works.
    reason_code: str = ""  # For example "starting", "directory-missing", "access-lost" or "group-replaced".
    command: str = ""  # The hook that runs after each version.
    check: str = ""  # The command that must accept each version of a mirror.
    command_runs_for: str | None = None  # The share for which the hook is running.
    command_failures: list[SkippedShare] = []  # The shares for which the hook failed and will be retried.
    unlisted_reason: str = ""  # Why `rollout` does not list this device.


class DeviceSyncStatus(Device, frozen=True, kw_only=True):
    """The sync status of one device in a rollout. `reason` is untrusted text from that device."""

    sync_status: Literal["done", "fetching", "failed", "unwanted", "offline"]
    reason: str

    @property
    def label(self) -> str:
        """USER/DEVICE, or only the device's name if it uses an access key, whose user name is internal."""
        return self.device if self.user.startswith("key:") else f"{self.user}/{self.device}"

    @property
    def description(self) -> str:
        """The status and its reason, in human-readable form."""
        sync_status = "excludes it" if self.sync_status == "unwanted" else self.sync_status
        return f"{sync_status}: {self.reason}" if self.reason else sync_status


class Rollout(Struct, frozen=True, kw_only=True):
    """The progress of one version across the syncing devices.

    `devices` lists at most 100 devices, starting with those that need attention. The counts include all devices.
    """

    group: str
    name: str
    version: int
    current_version: int
    done: int  # Devices that have this version or a later one, and whose hook has succeeded.
    fetching: int  # Devices that are downloading, or whose hook is still running.
    failed: int  # Devices that have failed, or that skip the version because of a problem.
    offline: int
    long_offline: int  # The subset of `offline` that has been offline for an hour or more.
    unwanted: int  # Devices whose options exclude the share.
    # Whether the trackers' device limit is reached, so that the counts may be too low.
    is_list_full: bool = False
    devices: list[DeviceSyncStatus]
    key: str = ""  # The access key whose devices were counted. Empty if all devices were.

    @property
    def key_phrase(self) -> str:
        return f" with the key {self.key}" if self.key else ""

    @property
    def sync_hint(self) -> str:
        """A hint for when no device syncs the share."""
        check = "Check the name of the key. " if self.key else ""
        return f"{check}On each device that should have it: {command_line('sync add', self.group)}"

    @property
    def summary(self) -> str:
        """A one-line summary, such as "prod/model@3: 8 of 10 done, 2 fetching."."""
        counts = {"fetching": self.fetching, "failed": self.failed, "offline": self.offline}
        total = self.done + sum(counts.values())
        if total:
            parts = [f"{self.done} of {total}{self.key_phrase} done"]
        elif self.unwanted:
            parts = [f"no syncing device{self.key_phrase} needs it"]
        else:
            parts = [f"no syncing device{self.key_phrase}"]
        counts["excluding it"] = self.unwanted
        parts += [f"{count} {label}" for label, count in counts.items() if count]
        summary = f"{self.group}/{self.name}@{self.version}: {', '.join(parts)}."
        if self.current_version != self.version:
            summary += f" The current version is {self.current_version}."
        if self.is_list_full:
            summary += " Some devices may be missing, because the trackers' device limit is reached."
        return summary
