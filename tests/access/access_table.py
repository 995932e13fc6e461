"""The access matrix: every kind of access (rows) against every action that can revoke it (columns).

The access tests verify the matrix, and the documentation of permissions includes it. Run this file to print the
Markdown. A new kind of access needs a row here and a probe in `KINDS`. A new action needs a case in `World.act`.
"""

from __future__ import annotations

from typing import NamedTuple

MEMBERSHIP = ("kick", "leave", "group deleted", "kick with trackers")
SIGN_IN = (
    "disable",
    "password change",
    "password reset",
    "device lost",
    "device retired",
    "account recovery",
)
ROTATION = ("CA rotation", "CA stolen")
UNLISTING = ("file removed", "version withdrawn")
# These revoke every invite.
NEW_CA = (*ROTATION, "kick with trackers")
ACTIONS = (
    *MEMBERSHIP,
    *SIGN_IN,
    "links off",
    "file removed",
    "rename",
    *ROTATION,
    "revoke",
    "made reader",
    "version withdrawn",
)
# These revoke whatever an admin has created.
REVOKES_ADMIN_GRANTS = (
    *MEMBERSHIP,
    *(act for act in SIGN_IN if act != "device retired"),
    "CA stolen",
    "revoke",
    "made reader",
)

# The state of the serving peers at the time of the action.
STATES = ("running", "off", "signed out")


class Row(NamedTuple):
    """The actions and peer states that affect one kind of access. All others must leave the access intact."""

    ends: tuple[str, ...]  # Permanently, even if the action is undone.
    pauses: tuple[str, ...] = ()  # Until the action is undone.


TABLE = {
    "login": Row(ends=(*SIGN_IN, "revoke")),
    "announcing": Row(ends=(*SIGN_IN, "revoke")),
    "token": Row(ends=(*MEMBERSHIP, *SIGN_IN, "revoke"), pauses=(*UNLISTING, "signed out")),
    "group invite": Row(ends=(*REVOKES_ADMIN_GRANTS, "CA rotation")),
    "access key": Row(ends=REVOKES_ADMIN_GRANTS),
    "key's login": Row(ends=REVOKES_ADMIN_GRANTS),
    "key's token": Row(ends=REVOKES_ADMIN_GRANTS, pauses=(*UNLISTING, "signed out")),
    "writing": Row(ends=(*SIGN_IN, "revoke"), pauses=(*MEMBERSHIP, "made reader")),
    "reorganizing": Row(ends=(*SIGN_IN, "revoke"), pauses=(*MEMBERSHIP, "made reader")),
    "device invite": Row(ends=(*SIGN_IN, *NEW_CA, "revoke")),
    "login key": Row(ends=SIGN_IN[1:], pauses=("disable",)),
    "tracker invite": Row(ends=(*NEW_CA, "revoke")),
    "account invite": Row(ends=(*NEW_CA, "revoke")),
    "public link": Row(
        ends=(
            *MEMBERSHIP,
            *SIGN_IN,
            "links off",
            *UNLISTING,
            "rename",
            "revoke",
            "made reader",
            "signed out",
        )
    ),
    "relay connection": Row(ends=(*MEMBERSHIP, *SIGN_IN, "revoke")),
    "web UI token": Row(ends=(*SIGN_IN, "off", "signed out")),
    "operator": Row(ends=("revoke", "kick with trackers")),
    "serving": Row(
        ends=("group deleted", *UNLISTING),
        pauses=("kick", "kick with trackers", "leave", *SIGN_IN, "signed out"),
    ),
}


def markdown() -> str:
    causes = (*ACTIONS, *STATES[1:])
    lines = [["", *ACTIONS, *(f"peer {state}" for state in STATES[1:])], ["---"] * (len(causes) + 1)]
    for kind, row in TABLE.items():
        cells = dict.fromkeys(row.ends, "ends") | dict.fromkeys(row.pauses, "pauses")
        lines.append([kind, *(cells.get(cause, "") for cause in causes)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


if __name__ == "__main__":
    print(markdown())
