"""The sentences with which a device tells its group why it lacks a version.

Every member can read them in `rollout`. A local message can name private files, or say what this device has found at
an address that a member chose, which would make it a port scanner. A report therefore has only fixed text, and the exit
code of a failed hook or check. What such a command prints may contain a credential.
"""

from __future__ import annotations

from typing import Final

from peer.sync.exec_hooks.hook_process import without_output
from peer.sync.planning.situation import Status

UNAVAILABLE_FOLDER: Final = "the synced folder is unavailable"
# These codes can differ by what listens at an address, so they must share one sentence.
_CONNECTION_FAILURES: Final = (
    "no-peers",
    "unreachable",
    "busy",
    "stalled",
    "missing-pieces",
    "still-fetching",
)
NO_SOURCE: Final = "no device that it can reach is sending this version"
# Other devices recognize these sentences, because a report has no field for a code. They must never change.
NO_SPACE: Final = "its disk is full"
UNSTORABLE: Final = "Windows cannot store some of its names or links"
AHEAD: Final = "it keeps a version that this one does not include"
_OTHER_PROBLEM: Final = "the status on that device says why"
_REASONS: Final = dict.fromkeys(_CONNECTION_FAILURES, NO_SOURCE) | {
    "access-lost": "it has no access to the group",
    "ahead": AHEAD,
    "bad-manifest": "this version's list of files is invalid",
    "busy-paths": "this version was shared while files were still being written",
    "cancelled": "its download was cancelled",
    "cannot-switch": "its disk cannot switch to a version at once, which --check needs",
    "checking": "the check is still running",
    "content-gone": "some content of this version is on no device",
    "deleted-locally": "deleted on that device",
    "directory-missing": UNAVAILABLE_FOLDER,
    "disk-trouble": "its disk has an error",
    "earlier-changes": "a question about unshared changes needs an answer there",
    "excluded": "it is excluded there",
    "in-use": "a file is in use there",
    "local-changes": "it has local changes",
    "mass-deletion": "a question about deleted files needs an answer there",
    "name-clash": "its disk cannot tell two names apart",
    "no-space": NO_SPACE,
    "no-tag": "the tag that it follows does not exist",
    "not-included": "the patterns leave it out",
    "old-files": "a question about older files needs an answer there",
    "over-quota": "it would exceed the folder's quota",
    "owner-changed": "another member's file or folder has taken this name",
    "paused": "the download is paused",
    "pinned": "it is pinned to another version",
    "queued": "it is waiting for another download",
    "scanning": "scanning the files",
    "shared-earlier": "it was shared before this folder was added",
    "starting": "waiting for the trackers",
    "synced-elsewhere": "it shares this version itself",
    "tag-restored": "the trackers were restored, so the tag that it follows must be set again",
    "target-exists": "a local file is in the way",
    "token-expired": "its token has expired",
    "token-rejected": "the other devices reject its token",
    "too-large": "it exceeds the folder's size limit",
    "unsafe-link": "this version has an unsafe link",
    "unsafe-path": "this version has an unsafe path",
    "unstorable": UNSTORABLE,
    "unwritable": "a path cannot be written there",
    "upgrade-needed": "it needs a later release of Trimaran",
    "wrong-pieces": "other devices have sent it damaged data",
}


def public_reason(status: Status) -> str:
    """Return what the group may learn about a status, or "" if the status has no reason."""
    if status.code in ("hook-failed", "check-failed"):
        return without_output(status.message) or _OTHER_PROBLEM
    return _REASONS.get(status.code, _OTHER_PROBLEM) if status.message else ""
