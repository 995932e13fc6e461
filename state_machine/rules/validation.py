"""Validators for single command fields. Each raises a `RuleError` that names the invalid field.

`field` is the field's name in the HTTP request, and all bounds are inclusive.
"""

from __future__ import annotations

from collections.abc import Sized

from state_machine import limits
from state_machine.errors import Error, RuleError
from state_machine.schema.names import is_peer_id, is_sha256, name_error


def check_name(name: str, kind: str, field: str, chars_max: int) -> None:
    """Check a new name. `kind` is "user", "group", "device" or "file"."""
    if len(name) > chars_max:
        raise RuleError(Error.NAME_TOO_LONG, kind=kind, length=len(name), limit=chars_max, field=field)
    if name_error(name, kind):
        raise RuleError(Error.INVALID_NAME, kind=kind, name=name, field=field)


def check_hash(text: str, field: str) -> None:
    if not is_sha256(text):
        raise RuleError(Error.INVALID_HASH, field=field)


def check_peer_id(peer_id: str) -> None:
    if not is_peer_id(peer_id):
        raise RuleError(Error.INVALID_PEER_ID, length=limits.PEER_ID_CHARS)


def check_length(value: Sized, field: str, low: int, high: int) -> None:
    if not low <= len(value) <= high:
        raise RuleError(Error.INVALID_LENGTH, field=field, low=low, high=high)


def check_range(value: int, field: str, low: int, high: int) -> None:
    if not low <= value <= high:
        raise RuleError(Error.OUT_OF_RANGE, field=field, low=low, high=high)


def check_limit(value: int, field: str, low: int, limit: int) -> None:
    """Like `check_range`, for a value whose upper bound is a limit of the cluster."""
    if value > limit:
        raise RuleError(Error.VALUE_TOO_LARGE, field=field, limit=limit)
    check_range(value, field, low, limit)
