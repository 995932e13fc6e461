"""The table of access: all that gives access, against all that ends it.

`test_access.py` tries it, and `docs/concepts/rights.md` prints it. Run this file to get the text for that page.
A new kind of access needs a row here and a function in `access_kinds.py`. A new act needs a case in `access_world.py`.
"""

from __future__ import annotations

from typing import NamedTuple

MEMBERSHIP = ("kick", "leave", "group deleted")
SIGN_IN = ("disable", "password change", "password reset", "peer remove", "operator's link")
ACTS = (*MEMBERSHIP, *SIGN_IN, "links off", "file removed", "rename", "CA rotation", "revoke", "made reader")
OF_AN_ADMIN = (*MEMBERSHIP, *SIGN_IN, "CA rotation", "revoke", "made reader")  # ends what an admin has made

# Of the peers that serve, at the time of the act.
STATES = ("running", "off", "signed out")


class Row(NamedTuple):
    """Each field names acts, and states that have this effect by themselves. All others leave the access as it is."""

    ends: tuple[str, ...]  # for good, even if the act is undone
    pauses: tuple[str, ...] = ()  # until the act is undone


TABLE = {
    "session": Row(ends=(*SIGN_IN, "revoke")),
    "announcing": Row(ends=(*SIGN_IN, "revoke")),
    "token": Row(ends=(*MEMBERSHIP, *SIGN_IN, "revoke"), pauses=("file removed", "signed out")),
    "group invite": Row(ends=OF_AN_ADMIN),
    "access key": Row(ends=OF_AN_ADMIN),
    "key's session": Row(ends=OF_AN_ADMIN),
    "key's token": Row(ends=OF_AN_ADMIN, pauses=("file removed", "signed out")),
    "writing": Row(ends=(*SIGN_IN, "revoke"), pauses=(*MEMBERSHIP, "made reader")),
    "device invite": Row(ends=(*SIGN_IN, "CA rotation", "revoke")),
    "computer's password": Row(ends=SIGN_IN[1:], pauses=("disable",)),
    "tracker invite": Row(ends=("CA rotation", "revoke")),
    "account invite": Row(ends=("CA rotation", "revoke")),
    "guest link": Row(
        ends=(
            *MEMBERSHIP,
            *SIGN_IN,
            "links off",
            "file removed",
            "rename",
            "revoke",
            "made reader",
            "signed out",
        )
    ),
    "relay connection": Row(ends=(*MEMBERSHIP, *SIGN_IN, "revoke")),
    "page's token": Row(ends=(*SIGN_IN, "off", "signed out")),
    "operator": Row(ends=("revoke",)),
    "serving": Row(ends=("group deleted", "file removed"), pauses=("kick", "leave", *SIGN_IN, "signed out")),
}


def markdown() -> str:
    causes = (*ACTS, *STATES[1:])
    lines = [["", *ACTS, *(f"peer {state}" for state in STATES[1:])], ["---"] * (len(causes) + 1)]
    for kind, row in TABLE.items():
        cells = dict.fromkeys(row.ends, "ends") | dict.fromkeys(row.pauses, "pauses")
        lines.append([kind, *(cells.get(cause, "") for cause in causes)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


if __name__ == "__main__":
    print(markdown())
