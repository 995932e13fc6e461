"""The Ed25519 keys that nodes use to sign tokens, and their rotation.

Each node has its own private keys, which never leave its data directory. The public keys of all nodes are in the
replicated state.

Keys rotate with an overlap. A new key is published first, and starts signing `OVERLAP_SECONDS` later, when
every node and connected peer has received it. Only a node without a current key signs with a new key
immediately. The old key is then retired: it stops signing, but stays valid for verification until everything
that it signed has expired.

The choice of the current key is not saved, so a restarted node signs with
its newest active key at once.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from cluster.api.tokens import Claims, sign_token
from cluster.service.settings import ServiceSettings
from state_machine.commands import AnyCommand, PutSigningKey, RetireSigningKey
from state_machine.machine import StateMachine
from state_machine.rules.token_lifetime import longest_token_lifetime_seconds
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import make_private_folder

log = logging.getLogger("cluster.keys")

KEYS_FOLDER: Final = "signing"
OVERLAP_SECONDS: Final = 60.0

Propose = Callable[[AnyCommand], Awaitable[bool]]  # Returns whether the command was applied.


@dataclass(eq=False)
class NodeKeys:
    """This node's private signing keys, stored as `signing/KEY_ID.key` in the data directory."""

    _machine: StateMachine
    _settings: ServiceSettings
    _node_id: str
    _propose: Propose
    _wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._folder = self._settings.data_dir / KEYS_FOLDER
        self._private: dict[str, Ed25519PrivateKey] = {}
        self._current: str | None = None  # The id of the key that signs.

    @property
    def ready(self) -> bool:
        """Whether this node can sign, which requires a published key."""
        return self._current is not None

    @property
    def key_id(self) -> str:
        """The id of the current signing key. Requires `ready`."""
        assert self._current is not None
        return self._current

    def sign_token(self, claims: Claims) -> str:
        return sign_token(claims, self._private[self.key_id], self.key_id)

    def load(self) -> None:
        """Read the keys from the disk, or create the first one. Raises `OSError`."""
        make_private_folder(self._folder, parents=True)
        for path in sorted(self._folder.glob("*.key")):
            self._private[path.stem] = Ed25519PrivateKey.from_private_bytes(path.read_bytes())
        if not self._private:
            self._add(*self._generate())

    async def update(self) -> None:
        """Advance the rotation: publish new keys, select the signing key, and retire or create keys.

        A key is *active* while it is published and not retired, that is, while its `valid_until_ms` is None.
        A key that this call creates is published by the next call. Raises `OSError`.
        """
        now_ms = self._wall_ms()
        published = self._machine.state.signing_keys
        for key_id, private in list(self._private.items()):
            if published.get(key_id) is None:
                public = private.public_key().public_bytes_raw()
                if not await self._propose(PutSigningKey(key_id, self._node_id, public, now_ms)):
                    return
        active = {
            key_id: row
            for key_id in self._private
            if (row := published.get(key_id)) is not None and row.valid_until_ms is None
        }
        if not active:
            # All keys of this node are retired, for example because the node was removed and has joined again.
            self._current = None
            self._add(*await asyncio.to_thread(self._generate))
            return
        newest = max(active, key=lambda key_id: (active[key_id].added_ms, key_id))
        newest_age_ms = now_ms - active[newest].added_ms
        rotation_ms = self._settings.signing_key_seconds * 1000
        overlap_ms = min(OVERLAP_SECONDS * 1000, rotation_ms / 2)
        if newest_age_ms < overlap_ms:
            # Some nodes and peers may not have the newest key yet. Use it only if there is no current key.
            if self._current not in active:
                self._current = newest
            return
        self._current = newest
        await self._retire_others(now_ms)
        if newest_age_ms >= rotation_ms:
            self._add(*await asyncio.to_thread(self._generate))

    async def _retire_others(self, now_ms: int) -> None:
        """Retire this node's other keys, and delete their files. Stops at the first failed proposal."""
        lifetime_seconds = max(
            self._settings.token_seconds, longest_token_lifetime_seconds(self._machine.state)
        )
        until_ms = now_ms + round((lifetime_seconds + self._settings.skew_seconds) * 1000)
        for key_id, row in list(self._machine.state.signing_keys.items()):
            if row.node_id != self._node_id or key_id == self._current:
                continue
            if row.valid_until_ms is None and not await self._propose(RetireSigningKey(key_id, until_ms)):
                return
            if self._private.pop(key_id, None) is not None:
                await asyncio.to_thread(self._path(key_id).unlink, missing_ok=True)

    def _generate(self) -> tuple[str, Ed25519PrivateKey]:
        """Generate and save a key, and return it with its id. Blocks for as long as the disk takes."""
        key_id = f"{self._node_id}-{secrets.token_hex(6)}"
        private = Ed25519PrivateKey.generate()
        raw = private.private_bytes_raw()
        write_durably(self._path(key_id), raw, mode=0o600)
        return key_id, private

    def _add(self, key_id: str, private: Ed25519PrivateKey) -> None:
        self._private[key_id] = private
        log.info("created a signing key: %s", key_id)

    def _path(self, key_id: str) -> Path:
        return self._folder / f"{key_id}.key"
