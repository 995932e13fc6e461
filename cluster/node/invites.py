"""Invites, which let a machine join the cluster as a node.

An invite is a secret, together with the node that made it (the inviter), the cluster's CA, and the new node's id and
Raft address. `trimaran invite --tracker` makes a short one, a link: it has the hash of the CA's key instead of the CA,
and the machine that joins chooses the id and the address. The inviter stores only the secret's SHA-256, so its disk holds nothing with which a
machine could join. An invite admits one key: used again with the same key, it gets the same answer, because the first
answer may have been lost; used with another key, it is refused.

`join.py` redeems invites on the inviter, `init.py` uses one on the machine that joins.
"""

from __future__ import annotations

import base64
import hashlib
import logging
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from cluster.api import types as t
from cluster.api.durable_files import write_durably
from cluster.api.group_links import TrackerLink, new_secret, pin_of
from cluster.consensus import NodeInfo
from cluster.node.certificates.authority import load_cluster_authority
from cluster.node.config import NodeConfig, host_port
from cluster.node.data_folder import DataFolder
from cluster.node.errors import ConfigError
from cluster.service.authority import AuthorityError

_log = logging.getLogger("trimaran.joining")

INVITE_PREFIX = "trimaran-invite-1."
INVITE_SECONDS_MAX = 30 * 86_400
KEEP_EXPIRED_SECONDS = 7 * 86_400


class Invite(msgspec.Struct, frozen=True, kw_only=True):
    """The content of an invite file."""

    node_id: str
    raft: str
    cluster_id: str
    inviter: str  # URL of the node that will know the secret
    ca_pem: str
    secret: str
    expires_at_ms: int

    def encode(self) -> str:
        body = msgspec.json.encode(self)
        check = hashlib.sha256(body).digest()[:4]
        return INVITE_PREFIX + base64.urlsafe_b64encode(check + body).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Invite:
        """Read an invite, ignoring line breaks. Raises `AuthorityError` when it is damaged or none at all."""
        stripped = "".join(text.split())
        if not stripped.startswith(INVITE_PREFIX):
            raise AuthorityError("this is not an invite made by `trimaran tracker invite`", field="join")
        coded = stripped.removeprefix(INVITE_PREFIX)
        try:
            data = base64.b64decode(coded + "=" * (-len(coded) % 4), altchars=b"-_", validate=True)
            if hashlib.sha256(data[4:]).digest()[:4] != data[:4]:
                raise AuthorityError("the invite is damaged: copy all of it again", field="join")
            return msgspec.json.decode(data[4:], type=cls)
        except (ValueError, msgspec.MsgspecError) as error:
            raise AuthorityError("the invite is damaged: copy all of it again", field="join") from error


class _InviteRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The inviter's record of an invite, in a file that is named by the secret's hash."""

    node_id: str  # both are empty until a link is redeemed
    raft: str
    expires_at_ms: int
    http: str = ""
    key_fingerprint: str = ""  # of the node that redeemed it
    admitted: bool = False


class Invites:
    """The invites made on this node, in its data folder. Methods block, and may be called from several threads."""

    def __init__(self, folder: Path, wall_ms: Callable[[], int]) -> None:
        self._folder = folder
        self._wall_ms = wall_ms
        # Held from reading a record until it is written, so that an invite admits one key.
        self._write_lock = threading.Lock()

    def create(self, node_id: str, raft: str, valid_seconds: int) -> tuple[str, int]:
        """Record a new invite. Return its secret, and when it expires, in Unix epoch ms."""
        self._remove_expired()
        secret = new_secret()
        expires_at_ms = self._wall_ms() + valid_seconds * 1000
        self._write(_hashed(secret), _InviteRecord(node_id=node_id, raft=raft, expires_at_ms=expires_at_ms))
        return secret, expires_at_ms

    def redeem(self, body: t.JoinBody, key_fingerprint: str) -> None:
        """Bind the invite to the key of the node that joins.

        Raises `AuthorityError` when it is not valid for that node.
        """
        name = _hashed(body.secret)
        with self._write_lock:
            record = self._read(name)
            if record is None:
                raise AuthorityError(
                    "this node did not make this invite, or has removed it",
                    denied=True,
                    hint="use it at the node that made it, or make a new one: trimaran tracker invite",
                )
            if record.key_fingerprint and record.key_fingerprint != key_fingerprint:
                raise AuthorityError(
                    "this invite was used before", denied=True, hint="make a new one: trimaran tracker invite"
                )
            if self._wall_ms() >= record.expires_at_ms:
                raise AuthorityError(
                    "this invite has expired", denied=True, hint="make a new one: trimaran tracker invite"
                )
            if record.node_id and (record.node_id, record.raft) != (body.id, body.raft):
                raise AuthorityError(
                    f"this invite is for {record.node_id} at {record.raft}, not for {body.id} at {body.raft}",
                    denied=True,
                )
            redeemed = msgspec.structs.replace(
                record, node_id=body.id, raft=body.raft, http=body.http, key_fingerprint=key_fingerprint
            )
            if redeemed != record:
                self._write(name, redeemed)

    def pending_nodes(self) -> list[tuple[str, NodeInfo]]:
        """Return the nodes that have a certificate and are no members yet, each with the name of its record."""
        pending = []
        for path in sorted(self._folder.glob("*.json")) if self._folder.is_dir() else []:
            record = self._read(path.stem)
            if record is not None and record.key_fingerprint and not record.admitted:
                info = NodeInfo(record.node_id, record.raft, record.http, record.key_fingerprint)
                pending.append((path.stem, info))
        return pending

    def mark_admitted(self, name: str) -> None:
        with self._write_lock:
            record = self._read(name)
            if record is not None:
                self._write(name, msgspec.structs.replace(record, admitted=True))

    def _remove_expired(self) -> None:
        for path in self._folder.glob("*.json") if self._folder.is_dir() else []:
            record = self._read(path.stem)
            if record is not None and self._wall_ms() > record.expires_at_ms + KEEP_EXPIRED_SECONDS * 1000:
                path.unlink(missing_ok=True)

    def _read(self, name: str) -> _InviteRecord | None:
        try:
            return msgspec.json.decode((self._folder / f"{name}.json").read_bytes(), type=_InviteRecord)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError:
            _log.warning("the record of an invite is damaged, so the invite is no longer valid: %s", name)
            return None

    def _write(self, name: str, record: _InviteRecord) -> None:
        path = self._folder / f"{name}.json"
        write_durably(path, msgspec.json.encode(record), mode=0o600)


def _hashed(secret: str) -> str:
    return hashlib.sha256(secret.encode("utf-8", "surrogatepass")).hexdigest()


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


def make_invite(
    folder: DataFolder,
    *,
    cluster_id: str,
    inviter: str,
    node_id: str,
    raft: str,
    valid_seconds: int,
    now_ms: Callable[[], int] = wall_ms,
) -> str:
    """Create an invite and return the content of its file. Raises `AuthorityError`.

    Works whether or not the node runs on `folder`; it must run when the invite is used.
    """
    if not 60 <= valid_seconds <= INVITE_SECONDS_MAX:
        raise AuthorityError(
            f"an invite is valid for 60 to {INVITE_SECONDS_MAX} seconds, not {valid_seconds}",
            field="valid_seconds",
        )
    try:
        address = str(host_port(raft, field="raft", source="raft"))
    except ConfigError as error:
        raise AuthorityError(str(error), field="raft") from error
    load_cluster_authority(folder)  # without the CA's key this node could not redeem the invite
    secret, expires_at_ms = Invites(folder.invites, now_ms).create(node_id, address, valid_seconds)
    return Invite(
        node_id=node_id,
        raft=address,
        cluster_id=cluster_id,
        inviter=inviter,
        ca_pem=folder.ca.read_text(),
        secret=secret,
        expires_at_ms=expires_at_ms,
    ).encode()


def make_tracker_link(config: NodeConfig, valid_seconds: int) -> TrackerLink:
    """Create an invite for any machine, as a link. The node must run when the link is used. Raises `AuthorityError`."""
    load_cluster_authority(config.folder)  # without the CA's key, this node could not certify the new one
    secret, _ = Invites(config.folder.invites, wall_ms).create("", "", valid_seconds)
    return TrackerLink(config.http, secret, pin_of(config.folder.ca.read_bytes()))
