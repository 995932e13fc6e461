"""The menu's entries. Each prompts for its arguments, and returns the argv of a `trimaran` command.

A menu is a sequence of pages. Its entries are numbered across the pages, so a number always has the same meaning.
"""

from __future__ import annotations

from collections.abc import Callable

from trimaran.home import expand_path

from .questions import Questions

Choice = Callable[[Questions], list[str]]
Page = dict[str, dict[str, Choice]]  # The titles of the sections, and then of their choices.
Menu = tuple[Page, ...]


def _get(ask: Questions) -> list[str]:
    group = ask.choose_own_group()
    names = [f"{group}/{name}" for name in ask.choose_shares(group)]
    return ["get", *names, "-o", ask.text("Download into which folder", ".")]


def _share(ask: Questions) -> list[str]:
    path = ask.path("Which file or folder")
    group = ask.group_to_share_with()
    own_name = expand_path(path).name
    name = ask.text("Its name in the group", own_name)
    return ["share", path, "--group", group, *(["--name", name] if name != own_name else [])]


def _shared_name(ask: Questions) -> str:
    group = ask.choose_own_group()
    return f"{group}/{ask.choose_share(group)}"


def _sync(ask: Questions) -> list[str]:
    group = ask.choose_own_group()
    if ask.confirm("Download the whole group (no: work in one shared folder)"):
        return ["sync", "add", group, ask.text("Which folder on this device")]
    name = ask.choose_share_or_new(group)
    folder = ask.text("Which folder on this device")
    name = name or ask.text("Its name in the group", expand_path(folder).name)
    return ["sync", "add", f"{group}/{name}", folder]


def _limits(ask: Questions) -> list[str]:
    key = "limit_upload" if ask.confirm("Limit uploads (no: limit downloads)") else "limit_download"
    return ["config", key, ask.text("At most, per second (like 2M; 0 is unlimited)")]


def _accept_request(ask: Questions) -> list[str]:
    group = ask.choose_own_group()
    request = ask.choose_join_request(group)
    return ["member", "accept", group, request.user, "--role", request.role]


def _reject_request(ask: Questions) -> list[str]:
    group = ask.choose_own_group()
    return ["member", "remove", group, ask.choose_join_request(group).user]


def _remove_member(ask: Questions) -> list[str]:
    group = ask.choose_own_group()
    return ["member", "remove", group, ask.choose_member(group)]


def _change_role(ask: Questions) -> list[str]:
    group = ask.choose_own_group()
    return ["member", "role", group, ask.choose_member(group), ask.choose_role()]


_FIRST_PAGE: Page = {
    "Files": {
        "Share a file or a folder": _share,
        "List a group's files": lambda ask: ["ls", ask.choose_own_group()],
        "Download files": _get,
        "Show transfers": lambda _: ["transfer", "list"],
        "Sync a folder": _sync,
        "Stop sharing a file": lambda ask: ["unshare", ask.choose_transfer()],
    },
    "This device and the cluster": {
        "Open the web UI": lambda _: ["ui"],
        "Show the status": lambda _: ["status"],
        "Show the cluster": lambda _: ["cluster", "status"],
    },
    "Groups": {
        "Create a group": lambda ask: ["group", "create", ask.text("The new group's name")],
        "List all groups": lambda _: ["group", "list"],
        "Ask to join a group": lambda ask: ["group", "join", ask.choose_other_group()],
        "Join a group with an invite": lambda _: ["join"],
        "Leave a group": lambda ask: ["group", "leave", ask.choose_group_explicitly()],
    },
    "People": {
        "List members and join requests": lambda ask: ["member", "list", ask.choose_own_group()],
        "Accept a request": _accept_request,
        "Invite a person to a group": lambda ask: ["invite", "create", ask.choose_own_group()],
    },
}

_SECOND_PAGE: Page = {
    "Files": {
        "Show which peers have a file": lambda ask: ["ls", "--peers", _shared_name(ask)],
        "Verify a file": lambda ask: ["verify", ask.choose_transfer()],
        "Show a file's history": lambda ask: ["log", _shared_name(ask)],
        "Restore an earlier version": lambda ask: ["restore", ask.choose_version(_shared_name(ask))],
        "Remove a file from its group": lambda ask: ["rm", _shared_name(ask)],
    },
    "Transfers": {
        "Watch the transfers, until Ctrl-C": lambda _: ["transfer", "list", "--watch"],
        "Pause a download": lambda ask: ["transfer", "pause", ask.choose_transfer()],
        "Resume a download": lambda ask: ["transfer", "resume", ask.choose_transfer()],
        "Cancel a download": lambda ask: ["transfer", "cancel", ask.choose_transfer()],
        "List synced folders": lambda _: ["sync", "list"],
        "Stop syncing a folder": lambda ask: ["sync", "remove", ask.choose_synced_folder()],
        "Limit the bandwidth": _limits,
    },
    "Groups": {
        "Withdraw my request": lambda ask: ["group", "leave", ask.choose_other_group()],
        "Reject a request": _reject_request,
        "Remove a member": _remove_member,
        "Change a member's role": _change_role,
        "Read the group's log": lambda ask: ["group", "log", ask.choose_own_group()],
        "Delete a group": lambda ask: ["group", "delete", ask.choose_group_explicitly()],
    },
    "Account": {
        "Change my password": lambda _: ["passwd"],
        "Log out": lambda _: ["logout"],
    },
}

_SIGNED_OUT_PAGE: Page = {
    "Getting started": {
        "Create an account": lambda ask: ["register", ask.text("Your user name")],
        "Log in": lambda ask: ["login", ask.text("Your user name")],
        "Show the cluster": lambda _: ["cluster", "status"],
        "Watch the demo (half a minute, on this device only)": lambda _: ["demo"],
    },
}

SIGNED_IN_MENU: Menu = (_FIRST_PAGE, _SECOND_PAGE)
SIGNED_OUT_MENU: Menu = (_SIGNED_OUT_PAGE,)


def all_choices(menu: Menu) -> list[Choice]:
    """Return the choices of all pages, in the order of their numbers."""
    return [choice for page in menu for section in page.values() for choice in section.values()]
