"""The errors with which rules reject commands.

A rejection is replicated state, because the idempotency cache stores it. It consists only of an error code and
parameters. `describe` turns those into English on the node that answers the client, so the wording can change without
a new cluster version. The codes and the names of their parameters are part of the snapshot format.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import StrEnum, auto
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from trimaran.hints import command_line

from .names import is_key_user, message_fault, name_fault, quoted

Parameters = Mapping[str, str | int | bool]

_PARAMETER_CHARS_MAX: Final = 256


class Code(StrEnum):
    """The category of an error, which determines its HTTP status."""

    MALFORMED = auto()
    INVALID = auto()
    OVER_LIMIT = auto()
    NOT_FOUND = auto()
    DENIED = auto()
    CONFLICT = auto()
    REQUEST_MISMATCH = auto()
    REQUEST_TOO_OLD = auto()
    INTERNAL = auto()


class Error(StrEnum):
    """The error codes. `_DESCRIPTIONS` explains each of them."""

    # Any command
    INTERNAL = auto()
    MALFORMED_COMMAND = auto()
    COMMAND_TOO_LARGE = auto()
    INVALID_REQUEST_ID = auto()
    REQUEST_ID_IN_FUTURE = auto()
    REQUEST_ID_REUSED = auto()
    REQUEST_TOO_OLD = auto()
    INVALID_NAME = auto()
    NAME_TOO_LONG = auto()
    INVALID_HASH = auto()
    INVALID_LENGTH = auto()
    OUT_OF_RANGE = auto()
    VALUE_TOO_LARGE = auto()

    # Users and sessions
    USER_NOT_FOUND = auto()
    NOT_REGISTERED = auto()
    USER_NAME_TAKEN = auto()
    USER_NAME_RESERVED = auto()
    USER_DISABLED = auto()
    TOO_MANY_USERS = auto()
    PASSWORD_CHANGED = auto()

    # Invites
    INVITE_REQUIRED = auto()
    INVITE_EXISTS = auto()
    INVITE_INVALID = auto()
    INVITE_NEEDS_ACCOUNT = auto()
    INVITE_FOR_OTHER_NODE = auto()
    INVITE_NOT_FOUND = auto()
    INVITE_LIFETIME_TOO_LONG = auto()
    TOO_MANY_INVITES = auto()

    # Permissions
    NOT_A_MEMBER = auto()
    READ_ONLY = auto()
    NOT_FOR_ACCESS_KEYS = auto()
    ADMIN_REQUIRED = auto()
    OWNER_REQUIRED = auto()

    # Groups and members
    GROUP_NOT_FOUND = auto()
    GROUP_NAME_TAKEN = auto()
    GROUP_BEING_DELETED = auto()
    GROUP_FULL = auto()
    TOO_MANY_GROUPS = auto()
    TOO_MANY_OWNED_GROUPS = auto()
    TOO_MANY_MEMBERSHIPS = auto()
    TOO_MANY_REVOCATIONS = auto()
    MEMBER_NOT_FOUND = auto()
    ALREADY_A_MEMBER = auto()
    JOIN_REQUEST_NOT_FOUND = auto()
    JOIN_REQUEST_READ_ONLY = auto()
    JOIN_REQUEST_REJECTED = auto()
    CANNOT_KICK_SELF = auto()
    CANNOT_KICK_ADMIN = auto()
    CANNOT_DEMOTE_OWNER = auto()
    CANNOT_PROMOTE_READER = auto()
    CANNOT_SET_ROLE_OF_ADMIN = auto()
    ALREADY_HAS_ROLE = auto()
    NOT_AN_ADMIN = auto()

    # Access keys
    INVALID_KEY_NAME = auto()
    KEY_EXISTS = auto()
    KEY_REVOKED = auto()
    TOO_MANY_CREDENTIALS = auto()
    TOO_MANY_REVOKED_KEYS = auto()
    TOO_MANY_KEY_PEERS = auto()

    # Files and versions
    FILE_NOT_FOUND = auto()
    FILE_NAME_TOO_LONG = auto()
    FILE_NAME_LIKE_VERSION = auto()
    FILE_NAME_TAKEN = auto()
    FILE_EXISTS = auto()
    FILE_CHANGED = auto()
    FILE_GONE = auto()
    FILE_OWNER_REQUIRED = auto()
    CANNOT_REPLACE_FILE = auto()
    CANNOT_REVERT_FILE = auto()
    TOO_FEW_PIECES = auto()
    TOO_MANY_FILES = auto()
    TOO_MANY_REMOVALS = auto()
    INVALID_MESSAGE = auto()
    VERSION_NOT_FOUND = auto()
    VERSION_UNAVAILABLE = auto()
    VERSION_IS_CURRENT = auto()
    VERSION_AUTHOR_REQUIRED = auto()
    HISTORY_FULL = auto()
    TOO_MANY_KEY_VERSIONS = auto()
    REMOVED_FILE_NOT_FOUND = auto()
    REMOVED_FILE_UNAVAILABLE = auto()
    REMOVED_FILE_NAME_TAKEN = auto()
    REMOVED_FILE_AMBIGUOUS = auto()

    # Peers, replicas and sync status
    INVALID_PEER_ID = auto()
    PEER_NOT_FOUND = auto()
    NOT_YOUR_PEER = auto()
    PEER_OF_OTHER_USER = auto()
    PEER_NOT_IN_SWARM = auto()
    PEER_NOT_BANNED = auto()
    TOO_MANY_PEERS = auto()
    REPLICA_NOT_FOUND = auto()
    REPLICA_INACTIVE = auto()
    TOO_MANY_REPLICAS = auto()
    TOO_MANY_PENDING_REPLICAS = auto()
    INVALID_SYNC_STATUS = auto()
    TOO_MANY_SYNCING_PEERS = auto()
    TOO_MANY_SYNCED_GROUPS = auto()

    # Nodes and operators
    OPERATOR_NOT_FOUND = auto()
    OPERATOR_NOT_LISTED = auto()
    OPERATOR_REVOKED = auto()
    TOO_MANY_OPERATORS = auto()
    SIGNING_KEY_NOT_FOUND = auto()
    SIGNING_KEY_EXISTS = auto()
    TOO_MANY_SIGNING_KEYS = auto()


class RuleError(Exception):
    """Rejects the current command. The state machine rolls back whatever the rule has changed.

    The parameter `field` names the request field at fault, if it is not the error's usual one.
    """

    def __init__(self, error: Error, /, **parameters: str | int | bool) -> None:
        super().__init__(error)
        self.error = error
        # Callers choose these strings, and the idempotency cache keeps them.
        self.parameters: dict[str, str | int | bool] = {
            name: value[:_PARAMETER_CHARS_MAX] if isinstance(value, str) else value
            for name, value in parameters.items()
        }


class Description(NamedTuple):
    code: Code
    message: str
    field: str
    hint: str  # what to do next


_Text = str | Callable[[Any], str]
"""A format string, in which string parameters are quoted; or a function of a namespace with the raw parameters."""


class _Template(NamedTuple):
    code: Code
    message: _Text
    field: str = ""
    hint: _Text = ""


def describe(error: Error, parameters: Parameters) -> Description:
    """Return the category of an error and its text for people."""
    template = _DESCRIPTIONS[error]
    field = str(parameters.get("field", template.field))
    return Description(
        template.code, _render(template.message, parameters), field, _render(template.hint, parameters)
    )


def _render(text: _Text, parameters: Parameters) -> str:
    if callable(text):
        return text(SimpleNamespace(**parameters))
    shown = {name: quoted(value) if isinstance(value, str) else value for name, value in parameters.items()}
    return text.format_map(shown)


def read_only_hint(group: str, user: str) -> str:
    if is_key_user(user):
        return f"Ask an admin for a key that writes: {command_line('key create', group, name='NAME', write=True)}"
    return f"An admin can change that: {command_line('member role', group, user, 'member')}"


def _editors_hint(p: Any) -> str:
    return f"The group's owner can let all members replace files: {command_line('group config', p.group, 'editors', 'all')}"


def _name_exists_hint(p: Any) -> str:
    if p.may_replace:
        return "Share it under another name (--name), or replace the file (--replace)."
    return f"Share it under another name (--name). {_editors_hint(p)}"


def _history_full_hint(p: Any) -> str:
    if not p.removable:
        return "Share it under another name, or ask an admin to remove versions."
    version = f"{p.group}/{p.name}@{p.removable}"
    return f"Remove versions that nobody needs, such as: {command_line('rm', version)}"


def _current_version_hint(p: Any) -> str:
    if p.may_remove:
        return "First share a new version or restore an earlier one. Or remove the whole file."
    if p.may_replace:
        return "First share a new version or restore an earlier one."
    return "Ask an admin of the group to replace or revert it first."


def _rejected_message(p: Any) -> str:
    when = "in an hour" if p.hours == 1 else f"in {p.hours} hours"
    return f"an admin of {quoted(p.group)} has rejected {quoted(p.user)}, who may ask again {when}"


def _invite_noun(p: Any) -> str:
    return "access key" if p.type == "key" else f"{p.type} invite"


def _see_invites(p: Any) -> str:
    if p.type == "key":
        return f"List them: {command_line('key list', p.subject)}"
    if p.type == "group":
        return f"List them: {command_line('invite list', p.subject)}"
    return f"List them: {command_line('invite list', **{p.type: True})}"


def _see_replicas(p: Any) -> str:
    return f"See its replicas: {command_line('replica list', p.group)}"


def _see_versions(p: Any) -> str:
    return f"See its versions: {command_line('log', f'{p.group}/{p.name}')}"


_ASK_ADMIN: Final = "Ask an admin of the group."
_ASK_OWNER: Final = "Ask the owner of the group."
_OTHER_NAME: Final = "Choose another name."
_SEE_GROUPS: Final = f"See all groups and your role in them: {command_line('group list')}"
_SEE_MEMBERS: Final = f"See its members and their roles: {command_line('member list', 'GROUP')}"
_REQUEST_ID: Final = "Idempotency-Key"

_DESCRIPTIONS: Final[dict[Error, _Template]] = {
    Error.INTERNAL: _Template(
        Code.INTERNAL, "the tracker failed with an internal error while it applied the change"
    ),
    Error.MALFORMED_COMMAND: _Template(Code.MALFORMED, "the log entry is not a valid command"),
    Error.COMMAND_TOO_LARGE: _Template(
        Code.OVER_LIMIT, "the command is longer than {limit} bytes", hint="Ask for less at once."
    ),
    Error.INVALID_REQUEST_ID: _Template(
        Code.INVALID, "a request id must be a canonical UUIDv7, with its caller and request hash", _REQUEST_ID
    ),
    Error.REQUEST_ID_IN_FUTURE: _Template(
        Code.INVALID,
        "the request id was made in the future",
        _REQUEST_ID,
        "Set this device's clock, then try again with a new request id.",
    ),
    Error.REQUEST_ID_REUSED: _Template(
        Code.REQUEST_MISMATCH,
        "this request id was already used with another request",
        _REQUEST_ID,
        "Use a new id for a new request; repeat a request unchanged.",
    ),
    Error.REQUEST_TOO_OLD: _Template(
        Code.REQUEST_TOO_OLD,
        "the response to this request is no longer cached",
        _REQUEST_ID,
        "See whether it took effect. If not, try again with a new request id.",
    ),
    Error.INVALID_NAME: _Template(
        Code.INVALID, lambda p: name_fault(p.name, f"{p.kind} name") or "", "name", _OTHER_NAME
    ),
    Error.NAME_TOO_LONG: _Template(
        Code.OVER_LIMIT,
        lambda p: f"the {p.kind} name has {p.length} characters, more than {p.limit}",
        "name",
        "Choose a shorter name.",
    ),
    Error.INVALID_HASH: _Template(Code.INVALID, "{field} must be a SHA-256 in hex: 64 characters"),
    Error.INVALID_LENGTH: _Template(Code.INVALID, "the length of {field} must be between {low} and {high}"),
    Error.OUT_OF_RANGE: _Template(Code.INVALID, "{field} must be between {low} and {high}"),
    Error.VALUE_TOO_LARGE: _Template(Code.OVER_LIMIT, "{field} must not exceed {limit}"),
    Error.USER_NOT_FOUND: _Template(
        Code.NOT_FOUND,
        "there is no user {user}",
        "user",
        f"See all users: {command_line('cluster user list')}",
    ),
    Error.NOT_REGISTERED: _Template(Code.DENIED, "there is no user {user}", hint="Register first."),
    Error.USER_NAME_TAKEN: _Template(
        Code.CONFLICT,
        "the user name {user} is taken",
        "user",
        f"Choose another name; or sign in if it is yours: {command_line('login', 'USER')}",
    ),
    Error.USER_NAME_RESERVED: _Template(
        Code.INVALID, "names of this form are reserved for access keys", "user", _OTHER_NAME
    ),
    Error.USER_DISABLED: _Template(
        Code.CONFLICT,
        "{user} is disabled",
        "user",
        lambda p: f"An operator can enable the user: {command_line('cluster user enable', p.user)}",
    ),
    Error.TOO_MANY_USERS: _Template(Code.OVER_LIMIT, "the cluster has {limit} users already", "user"),
    Error.PASSWORD_CHANGED: _Template(
        Code.CONFLICT,
        "the password was changed in the meantime, by another request or an operator",
        "password",
        f"Sign in with the new password: {command_line('login', 'USER')}",
    ),
    Error.INVITE_REQUIRED: _Template(
        Code.DENIED,
        "registration needs an invite, and this one is missing, used or expired",
        "invite",
        "Ask an operator of the cluster for a new invite.",
    ),
    Error.INVITE_EXISTS: _Template(Code.CONFLICT, "an invite with this secret exists already", "secret_hash"),
    Error.INVITE_INVALID: _Template(
        Code.DENIED,
        "that invite has expired, was revoked or was already used",
        "secret",
        "Get a new invite from the person or device that created it.",
    ),
    Error.INVITE_NEEDS_ACCOUNT: _Template(
        Code.DENIED,
        "that invite works only for people who have an account at its tracker",
        "secret",
        "Ask the tracker's owner for an invite to one of their groups. After that, use this invite again.",
    ),
    Error.INVITE_FOR_OTHER_NODE: _Template(
        Code.DENIED, lambda p: f"this invite is for {p.node} at {p.address}", "id"
    ),
    Error.INVITE_NOT_FOUND: _Template(
        Code.NOT_FOUND, lambda p: f"there is no {_invite_noun(p)} {quoted(p.id)}", "invite_id", _see_invites
    ),
    Error.INVITE_LIFETIME_TOO_LONG: _Template(
        Code.OVER_LIMIT,
        lambda p: f"{_invite_noun(p)}s are valid for at most {p.days}d",
        "valid_seconds",
        "Choose a shorter time.",
    ),
    Error.TOO_MANY_INVITES: _Template(
        Code.OVER_LIMIT,
        lambda p: f"there are {p.limit} {_invite_noun(p)}s already",
        "grant",
        lambda p: f"Revoke some. {_see_invites(p)}",
    ),
    Error.NOT_A_MEMBER: _Template(
        Code.DENIED,
        "{user} is not a member of group {group}",
        hint="Ask to join the group, and wait until an admin accepts.",
    ),
    Error.READ_ONLY: _Template(
        Code.DENIED, "{user} may only read in group {group}", hint=lambda p: read_only_hint(p.group, p.user)
    ),
    Error.NOT_FOR_ACCESS_KEYS: _Template(Code.DENIED, "an access key may not do this", hint=_ASK_ADMIN),
    Error.ADMIN_REQUIRED: _Template(
        Code.DENIED, "only an admin or the owner of group {group} may do this", hint=_ASK_ADMIN
    ),
    Error.OWNER_REQUIRED: _Template(
        Code.DENIED, "only the owner of group {group} may do this", hint=_ASK_OWNER
    ),
    Error.GROUP_NOT_FOUND: _Template(Code.NOT_FOUND, "there is no group {group}", "group", _SEE_GROUPS),
    Error.GROUP_NAME_TAKEN: _Template(Code.CONFLICT, "the group name {group} is taken", "name", _OTHER_NAME),
    Error.GROUP_BEING_DELETED: _Template(
        Code.CONFLICT,
        "a large group with the name {group} was just deleted",
        "name",
        "Try again in a minute, or choose another name.",
    ),
    Error.GROUP_FULL: _Template(Code.OVER_LIMIT, "{group} has {limit} members already", "group", _ASK_ADMIN),
    Error.TOO_MANY_GROUPS: _Template(Code.OVER_LIMIT, "the cluster has {limit} groups already", "name"),
    Error.TOO_MANY_OWNED_GROUPS: _Template(
        Code.OVER_LIMIT, "{user} owns {limit} groups already", "group", "Delete or transfer a group first."
    ),
    Error.TOO_MANY_MEMBERSHIPS: _Template(
        Code.OVER_LIMIT,
        "{user} has joined or asked to join {limit} groups already",
        "group",
        "Leave a group, or withdraw a join request.",
    ),
    Error.TOO_MANY_REVOCATIONS: _Template(
        Code.OVER_LIMIT,
        "too many permissions were revoked recently; each revocation is kept until old tokens have expired",
        hint="Try again in some minutes.",
    ),
    Error.MEMBER_NOT_FOUND: _Template(
        Code.NOT_FOUND, "group {group} has no member {user}", "user", _SEE_MEMBERS
    ),
    Error.ALREADY_A_MEMBER: _Template(
        Code.CONFLICT, "{user} is already a member of {group}", hint=_SEE_MEMBERS
    ),
    Error.JOIN_REQUEST_NOT_FOUND: _Template(
        Code.NOT_FOUND,
        "{user} has not asked to join {group}",
        hint=f"Admins can list the requests to join: {command_line('member list', 'GROUP')}",
    ),
    Error.JOIN_REQUEST_READ_ONLY: _Template(
        Code.CONFLICT,
        "{user} was invited to {group} as a reader",
        "role",
        lambda p: (
            f"Accept the request as a reader: {command_line('member accept', p.group, p.user, role='reader')}"
        ),
    ),
    Error.JOIN_REQUEST_REJECTED: _Template(
        Code.DENIED, _rejected_message, "group", "Or ask an admin for an invite to the group."
    ),
    Error.CANNOT_KICK_SELF: _Template(
        Code.CONFLICT, "you cannot remove yourself from the group", "user", "Leave the group instead."
    ),
    Error.CANNOT_KICK_ADMIN: _Template(
        Code.DENIED,
        "{user} is an admin or the owner of {group}; an admin cannot remove them",
        "user",
        _ASK_OWNER,
    ),
    Error.CANNOT_DEMOTE_OWNER: _Template(
        Code.CONFLICT, "the owner cannot be demoted", "user", "Transfer the group to another member."
    ),
    Error.CANNOT_PROMOTE_READER: _Template(
        Code.CONFLICT,
        "{user} is a reader",
        "user",
        lambda p: f"Make them a plain member first: {command_line('member role', p.group, p.user, 'member')}",
    ),
    Error.CANNOT_SET_ROLE_OF_ADMIN: _Template(
        Code.CONFLICT,
        lambda p: f"{quoted(p.user)} is {p.role} of {quoted(p.group)}",
        "user",
        lambda p: (
            f"The owner can make an admin a plain member: {command_line('member role', p.group, 'USER', 'member')}"
        ),
    ),
    Error.ALREADY_HAS_ROLE: _Template(
        Code.CONFLICT, lambda p: f"{quoted(p.user)} is already {p.role}", "user", _SEE_MEMBERS
    ),
    Error.NOT_AN_ADMIN: _Template(Code.CONFLICT, "{user} is not an admin", "user", _SEE_MEMBERS),
    Error.INVALID_KEY_NAME: _Template(
        Code.INVALID,
        "a key's name has up to {limit} letters, digits, dots, dashes and underscores, such as render-farm",
        "name",
        _OTHER_NAME,
    ),
    Error.KEY_EXISTS: _Template(
        Code.CONFLICT,
        "{group} has a key {name} already",
        "name",
        lambda p: (
            f"Choose another name, or revoke that key first: {command_line('key revoke', p.group, p.name)}"
        ),
    ),
    Error.KEY_REVOKED: _Template(
        Code.DENIED, "this access key was revoked or has expired", hint="Ask an admin for a new key."
    ),
    Error.TOO_MANY_CREDENTIALS: _Template(
        Code.OVER_LIMIT,
        "you have {limit} access keys and group invites already",
        hint="Revoke some, or ask another admin.",
    ),
    Error.TOO_MANY_REVOKED_KEYS: _Template(
        Code.OVER_LIMIT,
        "too many of your keys were revoked recently; each is kept until its tokens have expired",
        hint="Ask another admin, or try again after the group's offline time.",
    ),
    Error.TOO_MANY_KEY_PEERS: _Template(
        Code.OVER_LIMIT,
        "this access key, or all keys of its creator together, have reached the limit of devices",
        hint="Stop some, or ask another admin for a key. A syncing device counts for an hour after it goes offline.",
    ),
    Error.FILE_NOT_FOUND: _Template(
        Code.NOT_FOUND,
        "group {group} shares no {name}",
        "name",
        lambda p: f"See what it shares: {command_line('ls', p.group)}",
    ),
    Error.FILE_NAME_TOO_LONG: _Template(
        Code.OVER_LIMIT,
        "the file name has {length} bytes in UTF-8, more than {limit}",
        "name",
        "Choose a shorter name.",
    ),
    Error.FILE_NAME_LIKE_VERSION: _Template(
        Code.INVALID,
        "the file name {name} ends in @ and a number, which means a version",
        "name",
        _OTHER_NAME,
    ),
    Error.FILE_NAME_TAKEN: _Template(
        Code.CONFLICT, "{name} in {group} already exists", "new_name", _OTHER_NAME
    ),
    Error.FILE_EXISTS: _Template(
        Code.CONFLICT,
        "{name} in {group} already exists with other content, shared by {author}",
        "name",
        _name_exists_hint,
    ),
    Error.FILE_CHANGED: _Template(
        Code.CONFLICT,
        "{name} in {group} has changed meanwhile: {author} published version {version}",
        "replaces",
        lambda p: f"Look at it before you replace it. {_see_versions(p)}",
    ),
    Error.FILE_GONE: _Template(
        Code.CONFLICT,
        "{name} was removed from {group} or renamed meanwhile",
        "replaces",
        lambda p: f"See what the group shares before you share it again: {command_line('ls', p.group)}",
    ),
    Error.FILE_OWNER_REQUIRED: _Template(
        Code.DENIED, "only {owner}, who shared {name}, or an admin may do this", hint=_ASK_ADMIN
    ),
    Error.CANNOT_REPLACE_FILE: _Template(
        Code.DENIED,
        "only {owner}, who shared {name} in {group}, or an admin may replace it",
        hint=lambda p: f"Share it under another name (--name). {_editors_hint(p)}",
    ),
    Error.CANNOT_REVERT_FILE: _Template(
        Code.DENIED, "only {owner}, who shared {name}, or an admin may revert it", hint=_editors_hint
    ),
    Error.TOO_FEW_PIECES: _Template(
        Code.INVALID, "{pieces} pieces of {piece_bytes} bytes cannot hold {size_bytes} bytes", "pieces"
    ),
    Error.TOO_MANY_FILES: _Template(
        Code.OVER_LIMIT,
        "{group} shares {limit} files already",
        "name",
        "Remove another file from the group first.",
    ),
    Error.TOO_MANY_REMOVALS: _Template(
        Code.OVER_LIMIT,
        "too many files were removed from {group} recently; each removal is kept until old tokens have expired",
        hint="Try again after the group's offline time.",
    ),
    Error.INVALID_MESSAGE: _Template(
        Code.INVALID, lambda p: message_fault(p.message) or "", "message", "Write one short line."
    ),
    Error.VERSION_NOT_FOUND: _Template(
        Code.NOT_FOUND, "{name} in {group} has no version {version}", "version", _see_versions
    ),
    Error.VERSION_UNAVAILABLE: _Template(
        Code.CONFLICT,
        "no running peer has all of version {version} of {name}",
        "version",
        lambda p: (
            f"Start a peer that has it, or get it first if several have parts of it. Or choose another. {_see_versions(p)}"
        ),
    ),
    Error.VERSION_IS_CURRENT: _Template(
        Code.CONFLICT, "version {version} is the current version of {name}", "version", _current_version_hint
    ),
    Error.VERSION_AUTHOR_REQUIRED: _Template(
        Code.DENIED,
        "only its author, the file's owner {owner} or an admin may remove this version",
        hint=_ASK_ADMIN,
    ),
    Error.HISTORY_FULL: _Template(
        Code.OVER_LIMIT,
        "the history of {name} in {group} has no room for another version of yours",
        "name",
        _history_full_hint,
    ),
    Error.TOO_MANY_KEY_VERSIONS: _Template(
        Code.OVER_LIMIT,
        "the history is full, and this access key has published {count} versions of the file within a day",
        "name",
        "Try again tomorrow, or ask an admin to remove versions.",
    ),
    Error.REMOVED_FILE_NOT_FOUND: _Template(
        Code.NOT_FOUND,
        "the replicas of {group} hold no removed file {name}",
        "name",
        lambda p: f"See what they hold: {command_line('ls', p.group, deleted=True)}",
    ),
    Error.REMOVED_FILE_UNAVAILABLE: _Template(
        Code.CONFLICT,
        "no replica of {group} holds the removed file {name} any more",
        "name",
        lambda p: (
            f"A member who has a copy can share it again. If a former replica still has its folder, run there: {command_line('replica add', p.group)}"
        ),
    ),
    Error.REMOVED_FILE_NAME_TAKEN: _Template(
        Code.CONFLICT,
        "another file has the name {name} in {group} now",
        "name",
        lambda p: f"Rename that file first: {command_line('mv', f'{p.group}/{p.name}', 'NEW-NAME')}",
    ),
    Error.REMOVED_FILE_AMBIGUOUS: _Template(
        Code.CONFLICT,
        "several removed files have had the name {name}",
        "file_id",
        lambda p: f"Name one with --file-id. See their ids: {command_line('ls', p.group, deleted=True)}",
    ),
    Error.INVALID_PEER_ID: _Template(
        Code.INVALID, "a peer id has {length} characters, a-z and 2-7", "peer_id"
    ),
    Error.PEER_NOT_FOUND: _Template(
        Code.NOT_FOUND,
        "{user} has no peer {peer_id}",
        "peer_id",
        f"See your peers: {command_line('device list')}",
    ),
    Error.NOT_YOUR_PEER: _Template(Code.DENIED, "{user} has no peer {peer_id}", "peer_id"),
    Error.PEER_OF_OTHER_USER: _Template(
        Code.CONFLICT,
        "peer {peer_id} belongs to another user",
        "peer_id",
        "Use another home (--home) for each user or key: each home is a peer.",
    ),
    Error.PEER_NOT_IN_SWARM: _Template(
        Code.NOT_FOUND, "the peer is not in the swarm of {name} in {group}", "peer_id"
    ),
    Error.PEER_NOT_BANNED: _Template(
        Code.NOT_FOUND, "the peer is not in quarantine in group {group}", "peer_id"
    ),
    Error.TOO_MANY_PEERS: _Template(
        Code.OVER_LIMIT,
        "{user} runs {limit} peers already",
        "peer_id",
        f"Remove one that you no longer use: {command_line('device remove', 'COMPUTER')}",
    ),
    Error.REPLICA_NOT_FOUND: _Template(
        Code.NOT_FOUND, "{group} has no such replica", "peer_id", _see_replicas
    ),
    Error.REPLICA_INACTIVE: _Template(
        Code.DENIED,
        "this replica does not count: it is not accepted, is stale, or is in quarantine",
        "peer_id",
        _see_replicas,
    ),
    Error.TOO_MANY_REPLICAS: _Template(
        Code.OVER_LIMIT, "{group} has {limit} replicas already", hint="Remove one first."
    ),
    Error.TOO_MANY_PENDING_REPLICAS: _Template(
        Code.OVER_LIMIT,
        "too many replicas wait for an admin of {group}",
        hint="Ask an admin to accept or remove some.",
    ),
    Error.INVALID_SYNC_STATUS: _Template(
        Code.INVALID, "the sync status has too many {field}, or one that is invalid or too long"
    ),
    Error.TOO_MANY_SYNCING_PEERS: _Template(Code.OVER_LIMIT, "{group} lists {limit} syncing devices already"),
    Error.TOO_MANY_SYNCED_GROUPS: _Template(
        Code.OVER_LIMIT, "this device already reports its sync status to {limit} groups"
    ),
    Error.OPERATOR_NOT_FOUND: _Template(Code.NOT_FOUND, "there is no operator {key}", "key"),
    Error.OPERATOR_NOT_LISTED: _Template(Code.DENIED, "this operator is not listed, or was revoked"),
    Error.OPERATOR_REVOKED: _Template(
        Code.CONFLICT,
        "this operator was revoked",
        "key",
        f"Create another one in the data directory of a node: {command_line('cluster operator add', data_dir='DIR')}",
    ),
    Error.TOO_MANY_OPERATORS: _Template(Code.OVER_LIMIT, "the cluster has {limit} operators already"),
    Error.SIGNING_KEY_NOT_FOUND: _Template(Code.NOT_FOUND, "there is no signing key {key_id}", "key_id"),
    Error.SIGNING_KEY_EXISTS: _Template(Code.CONFLICT, "key id {key_id} already names another key", "key_id"),
    Error.TOO_MANY_SIGNING_KEYS: _Template(
        Code.OVER_LIMIT, "{limit} signing keys are known already", hint="Retire keys that are no longer used."
    ),
}
