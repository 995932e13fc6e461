"""The Ed25519 keys with which nodes sign sessions and tokens.

`service.py` calls `NodeKeys.update` every few seconds. The handlers in `cluster/http/` sign with `NodeKeys`, and
`sessions.py` verifies with `KeyRing`.

Each node has its own private keys, which never leave its data folder. The replicated state has the public keys of all
nodes, so that every node can verify every session.

Nodes replace their keys regularly. A new key is first published in the replicated state. It signs after
`OVERLAP_SECONDS`, when every node and every connected peer has received it; only the node's first key signs at once.
Then the old key is retired: it signs no longer, but its signatures stay valid until the last session or token that it
signed has expired.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from cluster.api.durable_files import write_durably
from cluster.api.tokens import Claims, SessionClaims, VerifyingKey, sign_session, sign_token
from cluster.service.settings import ServiceSettings
from state_machine.commands import AnyCommand, PutSigningKey, RetireSigningKey
from state_machine.machine import StateMachine
from state_machine.rules.offline_time import longest_offline_seconds

log = logging.getLogger("cluster.keys")

OVERLAP_SECONDS: Final = 60.0

Propose = Callable[[AnyCommand], Awaitable[bool]]  # returns whether the command was applied


class KeyRing(Mapping[str, VerifyingKey]):
    """The public keys of all nodes, by key id, read from the replicated state."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine

    def __getitem__(self, key_id: str) -> VerifyingKey:
        row = self._machine.state.signing_keys.get(key_id)
        if row is None:
            raise KeyError(key_id)
        return VerifyingKey(key_id, row.public_key, row.valid_until_ms)

    def __iter__(self) -> Iterator[str]:
        return (key_id for key_id, _ in self._machine.state.signing_keys.items())

    def __len__(self) -> int:
        return len(self._machine.state.signing_keys)


class NodeKeys:
    """The private keys of this node."""

    def __init__(
        self,
        machine: StateMachine,
        settings: ServiceSettings,
        node_id: str,
        propose: Propose,
        wall_ms: Callable[[], int],
    ) -> None:
        self._machine = machine
        self._settings = settings
        self._node_id = node_id
        self._propose = propose
        self._wall_ms = wall_ms
        self._folder = settings.data_dir / "signing"
        self._private: dict[str, Ed25519PrivateKey] = {}
        self._current: str | None = None

    @property
    def ready(self) -> bool:
        """Whether this node can sign, because the cluster knows one of its keys."""
        return self._current is not None

    @property
    def key_id(self) -> str:
        """The id of the key that signs. Only while `ready`."""
        assert self._current is not None
        return self._current

    def sign_session(self, claims: SessionClaims) -> str:
        return sign_session(claims, self._private[self.key_id], self.key_id)

    def sign_token(self, claims: Claims) -> str:
        return sign_token(claims, self._private[self.key_id], self.key_id)

    def load(self) -> None:
        """Read the keys from the disk, or create the first one. Raises `OSError`."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in sorted(self._folder.glob("*.key")):
            self._private[path.stem] = Ed25519PrivateKey.from_private_bytes(path.read_bytes())
        if not self._private:
            self._create()

    async def update(self) -> None:
        """Publish new keys, choose the key that signs, and replace it when it is old. Called every few seconds."""
        now_ms = self._wall_ms()
        known = self._machine.state.signing_keys
        for key_id, private in list(self._private.items()):
            if known.get(key_id) is None:
                public = private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
                if not await self._propose(PutSigningKey(key_id, self._node_id, public, now_ms)):
                    return
        rows = {
            key_id: row
            for key_id in self._private
            if (row := known.get(key_id)) is not None and row.valid_until_ms is None
        }
        if not rows:
            # All keys of this node are retired, for example because the node was removed and has joined again.
            self._current = None
            self._create()
            return
        # Until `is_settled`, some nodes and peers may not have received the newest key.
        newest = max(rows, key=lambda key_id: (rows[key_id].added_ms, key_id))
        is_settled = now_ms - rows[newest].added_ms >= min(
            OVERLAP_SECONDS * 1000, self._settings.signing_key_seconds * 500
        )
        if self._current not in rows or (is_settled and newest != self._current):
            self._current = newest
        if is_settled and newest == self._current:
            await self._retire_others(now_ms)
            if now_ms - rows[newest].added_ms >= self._settings.signing_key_seconds * 1000:
                self._create()

    async def _retire_others(self, now_ms: int) -> None:
        signed_seconds = max(self._settings.session_seconds, longest_offline_seconds(self._machine.state))
        until_ms = now_ms + round((signed_seconds + self._settings.skew_seconds) * 1000)
        for key_id, row in list(self._machine.state.signing_keys.items()):
            if row.node_id != self._node_id or key_id == self._current:
                continue
            if row.valid_until_ms is None and not await self._propose(RetireSigningKey(key_id, until_ms)):
                return
            if self._private.pop(key_id, None) is not None:
                self._path(key_id).unlink(missing_ok=True)

    def _create(self) -> None:
        key_id = f"{self._node_id}-{secrets.token_hex(6)}"
        private = Ed25519PrivateKey.generate()
        raw = private.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
        write_durably(self._path(key_id), raw, mode=0o600)
        self._private[key_id] = private
        log.info("created a signing key: %s", key_id)

    def _path(self, key_id: str) -> Path:
        return self._folder / f"{key_id}.key"
