"""Result types for synced folders, and for the progress of a rollout.

The status "unwanted" means that the device's options exclude the share. A size limit of 0 is unlimited.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

import msgspec

from trimaran.hints import command_line, shell_line
from trimaran.structs import FrozenStruct

from .common import Device, Diagnosis
from .transfers import (
    Conflict,
    SyncState,
)

SyncMode = Literal["two-way", "receive-only", "mirror", "send-only"]
Answer = Literal["delete", "revert", "restore", "ignore", "share", "free", "keep"]


class FolderKind:
    """The questions that code asks about the target and the mode of a synced folder, as properties.

    | Mode | Publishes | Receives | A local change is |
    |---|---|---|---|
    | two-way | yes | yes | merged with the group's changes |
    | send-only | yes | no | published |
    | receive-only | no | yes | kept, and never published |
    | mirror | no | yes | undone |
    """

    __slots__ = ()

    name: str  # The share's name, which is empty for a group folder.
    mode: SyncMode
    command: str

    @property
    def is_group_folder(self) -> bool:
        """Whether the folder has an entry for each share of a group."""
        return not self.name

    @property
    def is_single_share(self) -> bool:
        """Whether the folder is the working copy of one share. This is the opposite of `is_group_folder`."""
        return bool(self.name)

    @property
    def publishes(self) -> bool:
        """Whether local changes are published automatically."""
        return self.mode in ("two-way", "send-only")

    @property
    def receives(self) -> bool:
        """Whether new versions are downloaded automatically."""
        return self.mode != "send-only"

    @property
    def is_two_way(self) -> bool:
        return self.publishes and self.receives

    @property
    def undoes_local_changes(self) -> bool:
        """Whether the folder is a mirror."""
        return self.mode == "mirror"

    @property
    def merges(self) -> bool:
        """Whether new versions are downloaded around local changes, which stay. That can cause conflicts."""
        return self.receives and not self.undoes_local_changes

    @property
    def is_receive_only(self) -> bool:
        return self.merges and not self.publishes

    @property
    def is_deployment(self) -> bool:
        """Whether a service may run from the folder, because it is a mirror or has a hook."""
        return self.undoes_local_changes or bool(self.command)


class FolderOptions(FrozenStruct):
    """The options that a shared or synced path keeps until they are changed. Patterns are as in `.gitignore`."""

    include: tuple[str, ...] = ()  # If this is not empty, only the matching paths are synced.
    exclude: tuple[str, ...] = ()  # The matching paths are neither received nor published.
    max_size_bytes: int = 0  # Larger shares are skipped.
    quota_bytes: int = 0  # The quota for the group's files in the folder, including their trash.
    from_now: bool = False  # Versions that were published before this was set are skipped.
    command: str = ""  # The hook: a shell command that runs after each version is complete.
    check: str = ""  # A shell command that must accept each version before a mirror switches to it.
    allow_secrets: tuple[str, ...] = ()  # The matching paths are published although they look like secrets.
    allow_unsafe: tuple[str, ...] = ()  # The matching unsafe paths, such as `.vscode`, are received.
    allow_mass_deletion: bool = False  # Publish a version even if it loses most of the share's files.
    dereference: bool = False  # Publish the targets of symlinks that lead out of the share.
    # A path that keeps changing for this long stops blocking hooks, and may be published without having settled.
    busy_timeout_seconds: float = 60.0
    # The decisions about Git working trees: "skip-ignored", "share-ignored" or "sync", each for all trees or with ":TREE".
    git: tuple[str, ...] = ()
    tag: str = ""  # A mirror has the version that this tag names, instead of the current one.

    def flags(self) -> list[str]:
        """Return the options that differ from their defaults, quoted for a shell, like "--quota=50G"."""
        words = []
        for option, flag in OPTION_FLAGS.items():
            value = getattr(self, option)
            if value == getattr(FolderOptions(), option):
                continue
            if value is True:
                words.append(f"--{flag}")
            elif isinstance(value, int):
                words.append(f"--{flag}={_exact_size(value)}")
            elif isinstance(value, float):
                words.append(f"--{flag}={value:g}s")
            else:
                items = value if isinstance(value, tuple) else [value]
                words += [f"--{flag}={shell_line(item)}" for item in items]
        return words


def _exact_size(size_bytes: int) -> str:
    for unit, shift in (("T", 40), ("G", 30), ("M", 20), ("K", 10)):
        if size_bytes % (1 << shift) == 0:
            return f"{size_bytes >> shift}{unit}"
    return str(size_bytes)


# The command line's name for each field of `FolderOptions`.
OPTION_FLAGS: Final = {
    "include": "include",
    "exclude": "exclude",
    "max_size_bytes": "max-size",
    "quota_bytes": "quota",
    "from_now": "from-now",
    "command": "exec",
    "check": "check",
    "allow_secrets": "allow-secret",
    "allow_unsafe": "allow-unsafe",
    "allow_mass_deletion": "allow-mass-deletion",
    "dereference": "dereference",
    "busy_timeout_seconds": "busy-timeout",
    "git": "git",
    "tag": "tag",
}


class SkippedShare(FrozenStruct):
    """A share that a synced folder or a replica skips. `code` is stable, and `reason` is human-readable.

    Codes are those of errors (such as "no-space", "over-quota" and "target-exists"), those of `Progress.reason_code`, and
    "excluded", "not-included", "too-large", "shared-earlier", "deleted-locally", "synced-elsewhere", "pinned", "paused",
    "removed", "moved", "rename-blocked", "unsafe-path", "unsafe-link", "local-changes", "unpublished", "stale-copy", "ahead",
    "owner-changed", "busy-paths", "mass-deletion", "old-files", "hook-failed", "checking", "check-failed", "cannot-switch",
    "earlier-changes", "read-only", "in-use", "side-file", "maybe-withdrawn", "too-many-versions" and "upgrade-needed".
    """

    name: str
    code: str
    reason: str
    is_intentional: bool = False  # Whether the user's own options or actions caused the skip.


class Question(FrozenStruct):
    """Changes that are not published, or not downloaded, until `sync.answer` decides. Other changes keep syncing."""

    id: str  # Changes whenever the paths do.
    kind: str  # "mass-deletion", "old-files", "secrets", "git-tree", "git-ignored", "earlier-changes" or "no-space".
    message: str
    paths: list[
        str
    ]  # All files and directories that an answer would publish, and the first 100 deleted or reverted ones.
    count: int
    answers: dict[Answer, str]  # The possible answers, each with a label for people.
    # The first 100 losses that this device had published in the hour before it asked. "restore" undoes them too.
    published_paths: list[str] = []
    published_count: int = 0
    deleted_paths: list[str] = []  # For "earlier-changes", those of `paths` that were deleted.
    reasons: dict[str, str] = {}  # Why each of the `paths` may be private, for "secrets" and "git-ignored".
    sizes: dict[str, int] = {}  # For "no-space", the bytes at each of the `paths`, the largest 100.


class Deletion(FrozenStruct):
    """A deletion of 100 or more files, or of 32 MiB or more, that a synced folder has applied within the last day."""

    name: str  # The share's name.
    versions: (
        str  # The versions that deleted the files, as "N" or "N-M". `restore` takes this as `deleted_in`.
    )
    authors: list[
        str
    ]  # There are several if the manifests that tell them apart are unavailable. "" is unknown.
    count: int
    message: str
    restore_command: str


class SyncFolder(FolderOptions, FolderKind):
    """A synced folder: its options, how many shares are up to date or pending, and which are skipped."""

    group: str
    folder: str
    mode: SyncMode
    name: str = ""  # The share's name, if only one share is synced.
    # The worst state among its shares that are not skipped by choice.
    sync_state: SyncState = SyncState.WAITING
    # The number of shares whose current version has arrived.
    present: int = 0
    # The number of shares that are being downloaded or published.
    pending: int = 0
    skipped: list[SkippedShare] = []
    conflicts: list[Conflict] = []  # Conflict copies, and paths that cannot be received or published.
    questions: list[Question] = []  # At most one of each kind.
    deletions: list[Deletion] = []  # They do not affect the state.
    ignored: list[Conflict] = []  # Up to 100 paths that are skipped on purpose. They do not affect the state.
    unpublished: list[str] = []  # Up to 100 paths with local changes that the group does not have.
    missing: list[str] = []  # Up to 100 paths that are being downloaded.
    missing_count: int = 0  # The number of all such paths.
    # Up to 10 shares of a publishing folder whose current version is complete on no other device.
    only_copies: list[str] = []
    # The devices that still need those shares, or that have what a stalled download lacks. Each is
    # "USER/DEVICE" or "USER/DEVICE (offline)".
    waiting_for: list[str] = []
    warnings: tuple[str, ...] = ()  # Set only by `sync.add`.
    new_question: str = ""  # The id of the question that `sync.add` has raised with `ask_about_deletions`.
    changes: tuple[str, ...] = ()  # What `sync.add` or `sync.move` has changed, one line each.
    reason: str = ""  # Why syncing is stalled. Empty while it works.
    reason_code: str = ""  # For example "starting", "directory-missing", "access-lost" or "group-replaced".
    command_runs_for: str | None = None  # The share for which the hook is running.
    command_failures: list[SkippedShare] = []  # The shares for which the hook failed and will be retried.
    unlisted_reason: str = ""  # Why `rollout` does not list this device.
    unwatched_reason: str = ""  # Why some changes are found only by the scan of every minute.
    # Where the folder was found after it was moved or renamed. `sync.move` continues there.
    moved_to: str = ""
    # The space that the history of all folders may take on this device. Set only by `sync.add`.
    history_budget_bytes: int = 0
    advice: str = ""  # What would free the most space, if the folder lacks some. Set only by `sync.list`.

    @property
    def target(self) -> str:
        """GROUP or GROUP/NAME, as commands name the folder."""
        return f"{self.group}/{self.name}" if self.is_single_share else self.group

    def with_outage(self, problems: Iterable[Diagnosis]) -> SyncFolder:
        """Return this report, as offline instead of up to date if one of the problems stops sync."""
        if self.sync_state is SyncState.UP_TO_DATE and any(problem.stops_sync for problem in problems):
            return msgspec.structs.replace(self, sync_state=SyncState.OFFLINE)
        return self


class DeviceSyncStatus(Device):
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


class Rollout(FrozenStruct):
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
    tag: str = ""  # The tag whose mirrors were counted. Empty if all devices were.

    @property
    def key_phrase(self) -> str:
        return f" with the key {self.key}" if self.key else ""

    @property
    def sync_hint(self) -> str:
        """A hint for when no device syncs the share."""
        add = command_line("sync add", self.group)
        if self.tag:
            add = command_line("sync add", f"{self.group}/{self.name}", "DIR", mode="mirror", tag=self.tag)
        check = "Check the name of the key. " if self.key else ""
        if self.unwanted:
            check += f"For mirrors that follow a tag, name it: {self.group}/{self.name}@TAG. "
        return (
            f"{check}Only synced folders and mirrors are listed, and no program that calls `cached_path`. "
            f"On each device that should have it: {add}"
        )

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
        counts["not following the tag" if self.tag else "excluding it"] = self.unwanted
        parts += [f"{count} {label}" for label, count in counts.items() if count]
        summary = f"{self.group}/{self.name}@{self.version}: {', '.join(parts)}."
        if self.current_version != self.version and not self.tag:
            summary += f" The current version is {self.current_version}."
        if self.is_list_full:
            summary += " Some devices may be missing, because the trackers' device limit is reached."
        return summary


class PublishPreview(FrozenStruct):
    """What a command would publish from the directory `path`. The other paths are relative to it."""

    path: str
    files: list[
        str
    ] = []  # The added and changed files and links, except the ignored, excluded and held ones.
    git_ignored: dict[str, str] = {}  # The paths that wait for a choice about what Git ignores, with reasons.
    warnings: tuple[str, ...] = ()


class SyncOffer(FrozenStruct):
    """A folder that all members edit, and that this device does not sync yet."""

    share_id: int
    name: str
    size_bytes: int
    path: str  # The directory in which it would be synced.
    room_bytes: int = 0  # What sync may download to that disk without a question.


class Freed(FrozenStruct):
    """What `sync.free` has not deleted."""

    staying: list[str]  # The paths that have unpublished files.
    trashed_bytes: (
        int  # The outdated files, which are now in the trash, since no other device need have them.
    )
