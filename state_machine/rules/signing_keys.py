"""Rules for signing keys: the nodes' public keys, which verify tokens.

A node adds its key before it signs anything. The keys of a removed node are retired, and `prune` removes them
later.

Only nodes propose these commands, so the rules check no permissions.
"""

from __future__ import annotations

from base64 import urlsafe_b64encode

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import PutSigningKey, RetireSigningKey
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.registry import rule
from state_machine.state.rows import SigningKey
from state_machine.state.state import State

from .validation import check_length

KEY_ID_CHARS_MAX = 128
PUBLIC_KEY_BYTES = 32


def _put_key(state: State, draft: Draft, event_type: str, key_id: str, key: SigningKey) -> None:
    state.signing_keys.put(key_id, key)
    value = {
        "key_id": key_id,
        "node_id": key.node_id,
        "public_key": urlsafe_b64encode(key.public_key).rstrip(b"=").decode(),
        "valid_until": key.valid_until_ms,
    }
    draft.emit(event_type, f"/keys/{key_id}", value)


@rule
def put_signing_key(state: State, command: PutSigningKey, draft: Draft) -> None:
    """Publish a key. Repeating the command has no effect, but an id cannot be given to another key."""
    for field, text in (("key_id", command.key_id), ("node_id", command.node_id)):
        check_length(text, field, 1, KEY_ID_CHARS_MAX)
    check_length(command.public_key, "public_key", PUBLIC_KEY_BYTES, PUBLIC_KEY_BYTES)
    existing = state.signing_keys.get(command.key_id)
    if existing is not None:
        if existing.node_id == command.node_id and existing.public_key == command.public_key:
            return
        raise RuleError(Error.SIGNING_KEY_EXISTS, key_id=command.key_id)
    if len(state.signing_keys) >= limits.SIGNING_KEYS_MAX:
        raise RuleError(Error.TOO_MANY_SIGNING_KEYS, limit=limits.SIGNING_KEYS_MAX)

    key = SigningKey(command.node_id, command.public_key, command.at_ms)
    _put_key(state, draft, "key.added", command.key_id, key)


@rule
def retire_signing_key(state: State, command: RetireSigningKey, draft: Draft) -> None:
    """Set the time after which the key's signatures are invalid. A later command can change that time."""
    existing = state.signing_keys.get(command.key_id)
    if existing is None:
        raise RuleError(Error.SIGNING_KEY_NOT_FOUND, key_id=command.key_id)
    if existing.valid_until_ms == command.valid_until_ms:
        return
    key = replace(existing, valid_until_ms=command.valid_until_ms)
    _put_key(state, draft, "key.retired", command.key_id, key)
