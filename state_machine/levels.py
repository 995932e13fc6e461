"""Levels of the log: which commands a build understands, and from when a cluster may use them.

The tracker service checks the level of each command before it proposes it, and `codec.py` that of each command in the
log.

Every node must understand every committed command, or the nodes' states would differ for good. So a build has a level, a
number that rises with each release that adds a command. A cluster has a level, too, in the replicated state. The leader
raises it (`RaiseLevel`) when all nodes run a build of a higher level. Nodes refuse to propose a command above the cluster's
level. A node that finds such a command in the log stops, and its operator installs a newer version.

To add a command, raise `LEVEL` once in each release, and enter the command in `_LEVEL_OF`. A command never changes what it
does: a new meaning needs a new command, or a rule that looks at `State.level`.
"""

from __future__ import annotations

from typing import Final

from . import commands as c

FIRST_LEVEL: Final = 1  # of the builds that did not know of levels
LEVEL: Final = 6  # of this build

_LEVEL_OF: Final[dict[type[c.Command], int]] = {
    c.RaiseLevel: 2,
    c.CreateGroupLink: 2,
    c.RevokeGroupLinks: 2,
    c.EnterGroup: 2,
    c.RegisterByLink: 2,
    c.PutOperator: 2,
    c.RevokeOperator: 2,
    c.RecordAct: 2,
    c.EndAct: 3,
    c.NoteCa: 3,
    c.DisableUser: 2,
    c.EnableUser: 2,
    c.DeleteUser: 2,
    c.RemovePeer: 2,
    c.CreateDeviceLink: 5,
    c.EndDeviceLinks: 5,
    c.RecoverUser: 5,
    c.UseDeviceLink: 5,
    c.ClaimRun: 5,
    c.RejectAllRequests: 2,
    c.AllowGuestLinks: 2,
    c.AssignGroup: 2,
    c.SetFallback: 2,
    c.SetQuota: 2,
    c.CreateNodeInvite: 3,
    c.UseNodeInvite: 3,
    c.EndNodeInvites: 3,
    c.EndLinksAndInvitations: 3,
    c.ForgetNode: 3,
    c.ClaimTracker: 3,
    c.PublishVersion: 4,
    c.RevertFile: 4,
    c.RemoveVersion: 4,
    c.RenameFile: 4,
    c.SetEditors: 4,
    c.SetCopies: 5,
    c.PutKeeper: 5,
    c.AcceptKeeper: 5,
    c.RemoveKeeper: 5,
    c.ChangeClaims: 5,
    c.PutFollower: 6,
    c.RestoreFile: 5,
    c.PurgeFile: 5,
    c.SetOfflineTime: 5,
    c.NoteHeard: 5,
    c.Sweep: 6,
    c.SetRole: 6,
    c.CreateAccessKey: 6,
    c.RevokeAccessKey: 6,
    c.PutKeyPeer: 6,
    c.ForgetKeyPeers: 6,
}


# From this level on, operators and their acts are listed.
OPERATORS_LEVEL: Final = 2


# From this level on, no session or token that has ended counts again after a wrong clock (`rules/upkeep.py`).
WRONG_CLOCK_LEVEL: Final = 3


# From this level on, a quarantine names its witnesses, and its rules are stricter (`rules/peer_reports.py`).
WITNESSES_LEVEL: Final = 2


# From this level on, a new request to join replaces the oldest one when a group has too many.
FULL_REQUESTS_LEVEL: Final = 2


# From this level on, a rejected user must wait before asking to join again.
REJECTIONS_LEVEL: Final = 2


# From this level on, the end of a session also voids the tokens of the user's peers, and a peer's session is known.
USER_TOKENS_LEVEL: Final = 2


# From this level on, peers have names, and may have passwords of their own (`rules/computers.py`).
COMPUTERS_LEVEL: Final = 5


# From this level on, the state knows since when a group has had a file, and has allowed guest links.
GUEST_GRANTS_LEVEL: Final = 3


# From this level on, a new password and the removal of a peer end the group links that the user made.
# A new CA ends all of them. A new CA and the revocation of an operator end all invitations.
STOLEN_LINKS_LEVEL: Final = 3


# From this level on, group links outlast a change of the policy.
LASTING_LINKS_LEVEL: Final = 3


# From this level on, a group goes to a disabled user only if nobody else is left.
ENABLED_OWNERS_LEVEL: Final = 3


# From this level on, a member who uses a link to their own group is told if it does not count.
VOID_LINKS_LEVEL: Final = 3


# From this level on, groups have an offline time (`rules/offline_time.py`), and peers confirm removals.
OFFLINE_LEVEL: Final = 5


# From this level on, files have numbered versions (`rules/history.py`), and two refusals have plainer words.
HISTORY_LEVEL: Final = 4


# From this level on, a complete holding stays while its peer is off (`copies.py`).
COPIES_LEVEL: Final = 5


# From this level on, groups have readers, access keys and followers, and a lease ends in one step.
FLEETS_LEVEL: Final = 6


class NewerLogError(ValueError):
    """The log, or a snapshot, was written by a newer version. This node must stop until it is upgraded."""

    def __init__(self, level: int) -> None:
        super().__init__(
            f"The cluster uses level {level} of its log, and this version of Trimaran understands level {LEVEL}. "
            "Install the version that the other nodes run, then start this node again. Its data folder stays as it is."
        )


def level_of(command: c.Command) -> int:
    """Return the level that a cluster needs for this command."""
    if isinstance(command, c.CreateGroupLink) and command.is_read_only:
        return FLEETS_LEVEL
    return _LEVEL_OF.get(type(command), FIRST_LEVEL)
