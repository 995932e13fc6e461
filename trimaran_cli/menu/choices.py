"""The menu's entries. Each prompts for its arguments, and returns the argv of a `trimaran` command.

`Questions` prompts, and raises `GoBackError` to return to the menu. A logged-in user sees the short menu
`FIRST_RUN_MENU`, and the full menu `SIGNED_IN_MENU` on request. Everyone else sees `SIGNED_OUT_MENU`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from trimaran.home import expand_path

from .questions import Questions


@dataclass(frozen=True, slots=True)
class Choice:
    title: str
    arguments: Callable[[Questions], list[str]]


@dataclass(frozen=True, slots=True)
class Section:
    title: str
    choices: tuple[Choice, ...]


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
    target = ask.choose_own_group()
    if not ask.confirm("Sync the whole group (no: one share)"):
        target += f"/{ask.choose_share(target)}"
    return ["sync", "add", target, ask.text("Which folder on this device")]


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


MORE_CHOICE = Choice("More choices", lambda _: [])  # The menu loop shows `SIGNED_IN_MENU` for this entry.

FIRST_RUN_MENU: tuple[Section, ...] = (
    Section(
        "Files and people",
        (
            Choice("Open the web UI", lambda _: ["ui"]),
            Choice("Share a file or a folder", _share),
            Choice("Download files", _get),
            Choice("Invite a person to a group", lambda ask: ["invite", "create", ask.choose_own_group()]),
            Choice("Join a group with an invite", lambda _: ["join"]),
            MORE_CHOICE,
        ),
    ),
)

SIGNED_IN_MENU: tuple[Section, ...] = (
    Section(
        "Files",
        (
            Choice("List a group's files", lambda ask: ["ls", ask.choose_own_group()]),
            Choice("Download files", _get),
            Choice("Share a file or a folder", _share),
            Choice("Show transfers", lambda _: ["transfer", "list"]),
            Choice("Show which peers have a file", lambda ask: ["ls", "--peers", _shared_name(ask)]),
            Choice("Pause a download", lambda ask: ["transfer", "pause", ask.choose_transfer()]),
            Choice("Resume a download", lambda ask: ["transfer", "resume", ask.choose_transfer()]),
            Choice("Cancel a download", lambda ask: ["transfer", "cancel", ask.choose_transfer()]),
            Choice("Verify a file", lambda ask: ["verify", ask.choose_transfer()]),
            Choice("Show a file's history", lambda ask: ["log", _shared_name(ask)]),
            Choice(
                "Restore an earlier version", lambda ask: ["restore", ask.choose_version(_shared_name(ask))]
            ),
            Choice("Stop sharing a file", lambda ask: ["unshare", ask.choose_transfer()]),
            Choice("Remove a file from its group", lambda ask: ["rm", _shared_name(ask)]),
        ),
    ),
    Section(
        "Groups",
        (
            Choice("List all groups", lambda _: ["group", "list"]),
            Choice("Create a group", lambda ask: ["group", "create", ask.text("The new group's name")]),
            Choice("Ask to join a group", lambda ask: ["group", "join", ask.choose_other_group()]),
            Choice("Withdraw my request", lambda ask: ["group", "leave", ask.choose_other_group()]),
            Choice("Leave a group", lambda ask: ["group", "leave", ask.choose_own_group()]),
        ),
    ),
    Section(
        "Managing a group",
        (
            Choice("List a group's members", lambda ask: ["member", "list", ask.choose_own_group()]),
            Choice("List requests to join", lambda ask: ["member", "list", ask.choose_own_group()]),
            Choice("Accept a request", _accept_request),
            Choice("Reject a request", _reject_request),
            Choice("Remove a member", _remove_member),
            Choice("Change a member's role", _change_role),
            Choice("Read the group's log", lambda ask: ["group", "log", ask.choose_own_group()]),
            Choice("Delete a group", lambda ask: ["group", "delete", ask.choose_own_group()]),
        ),
    ),
    Section(
        "This device and the cluster",
        (
            Choice("Sync a folder", _sync),
            Choice("List synced folders", lambda _: ["sync", "list"]),
            Choice("Stop syncing a folder", lambda ask: ["sync", "remove", ask.choose_synced_folder()]),
            Choice("Limit the bandwidth", _limits),
            Choice("Watch the transfers, until Ctrl-C", lambda _: ["transfer", "list", "--watch"]),
            Choice("Show the cluster", lambda _: ["cluster", "status"]),
            Choice("Show the status", lambda _: ["status"]),
            Choice("Change my password", lambda _: ["passwd"]),
            Choice("Log out", lambda _: ["logout"]),
        ),
    ),
)

SIGNED_OUT_MENU: tuple[Section, ...] = (
    Section(
        "Getting started",
        (
            Choice("Create an account", lambda ask: ["register", ask.text("Your user name")]),
            Choice("Log in", lambda ask: ["login", ask.text("Your user name")]),
            Choice("Show the cluster", lambda _: ["cluster", "status"]),
            Choice("Watch the demo (half a minute, on this device only)", lambda _: ["demo"]),
        ),
    ),
)
