"""Converts the results of RPC calls to their declared types, including the results of a later release's daemon."""

from __future__ import annotations

from enum import StrEnum
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

import msgspec

from trimaran.system.forks import fork_lock


def convert_result(value: Any, value_type: Any) -> Any:
    """Convert a decoded message to `value_type`. Raises `msgspec.ValidationError`.

    Unknown fields are dropped. An unknown value of an enum or a `Literal`, such as a new state, stays a plain string.
    """
    try:
        # msgspec 0.22 analyses a struct type on its first use. A second thread that uses the type meanwhile crashes the
        # interpreter, and so would a child that inherits it.
        with fork_lock:
            return msgspec.convert(value, value_type)
    except msgspec.ValidationError:
        converted = _convert_parts(value, value_type)
        if converted is None:
            raise
        return converted


def _convert_parts(value: Any, value_type: Any) -> Any:
    """Convert a value part by part, because msgspec rejects unknown choices. Return None if its shape is wrong."""
    origin, arguments = get_origin(value_type), get_args(value_type)
    if origin in (Union, UnionType):
        return convert_result(value, next(member for member in arguments if member is not NoneType))
    if isinstance(value, str) and (origin is Literal or _is_subclass(value_type, StrEnum)):
        return value
    if isinstance(value, list) and origin in (list, tuple):
        return origin(convert_result(item, arguments[0]) for item in value)
    if isinstance(value, dict) and origin is dict:
        key_type, item_type = arguments
        return {convert_result(key, key_type): convert_result(item, item_type) for key, item in value.items()}
    if isinstance(value, dict) and _is_subclass(value_type, msgspec.Struct):
        known = (field for field in msgspec.structs.fields(value_type) if field.encode_name in value)
        return value_type(
            **{field.name: convert_result(value[field.encode_name], field.type) for field in known}
        )
    return None


def _is_subclass(value_type: Any, base: type) -> bool:
    return isinstance(value_type, type) and issubclass(value_type, base)
