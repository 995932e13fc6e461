"""Describes msgspec types as text, so that a golden file covers the fields that no sample uses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import inspect

from state_machine.commands import Command

_Record = inspect.StructType | inspect.DataclassType | inspect.NamedTupleType


def describe_types(types: Mapping[str, Any]) -> str:
    """Describe each labelled type, and then every record that they can contain, in the order of tags or names."""
    records: dict[str, str] = {}

    def describe(kind: inspect.Type) -> str:
        match kind:
            case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
                name = _record_name(kind)
                options = _record_options(kind)
                fields = "".join(f"    {describe_field(field, 'map' in options)}\n" for field in kind.fields)
                text = f"{name} ({', '.join(options)})\n{fields}"
                assert records.setdefault(name, text) == text, f"two types are named {name}"
                return "command" if issubclass(kind.cls, Command) else name
            case inspect.UnionType():
                return " | ".join(dict.fromkeys(map(describe, kind.types)))
            case inspect.LiteralType():
                return " | ".join(map(repr, kind.values))
            case inspect.EnumType():
                values = "".join(f"    {value!r}\n" for value in sorted(member.value for member in kind.cls))
                records[kind.cls.__name__] = f"{kind.cls.__name__} (enum)\n{values}"
                return kind.cls.__name__
            case inspect.CollectionType():
                limit = "" if kind.max_length is None else f"(max_length={kind.max_length})"
                return f"[{describe(kind.item_type)}, ...]{limit}"
            case inspect.TupleType():
                return f"[{', '.join(map(describe, kind.item_types))}]"
            case inspect.DictType():
                return f"{{{describe(kind.key_type)}: {describe(kind.value_type)}}}"
            case inspect.Metadata():
                return describe(kind.type)
        # A constraint decides which values can be decoded, so it is part of the format too.
        constraints = [
            f"{key}={value}" for key, value in msgspec.structs.asdict(kind).items() if value is not None
        ]
        name = type(kind).__name__.removesuffix("Type").lower()
        if constraints == [f"ge={-(2**62)}", f"le={2**62}"]:
            return "milliseconds"
        return f"{name}({', '.join(constraints)})" if constraints else name

    def describe_field(field: inspect.Field, is_in_map: bool) -> str:
        text = f"{field.encode_name if is_in_map else field.name}: {describe(field.type)}"
        if field.required:
            return text
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        return f"{text} = {default!r}"

    labels = "".join(f"{label}: {describe(inspect.type_info(kind))}\n" for label, kind in types.items())
    return "\n".join([labels, *(text for _, text in sorted(records.items()))])


def _record_name(kind: _Record) -> str:
    """Return a record's tag, or else its class name. A private name is qualified, because modules reuse them."""
    if isinstance(kind, inspect.StructType) and isinstance(kind.tag, str):
        return kind.tag
    name = kind.cls.__name__
    return f"{kind.cls.__module__.rpartition('.')[2]}.{name}" if name.startswith("_") else name


def _record_options(kind: _Record) -> list[str]:
    """Return the options that affect how a record is encoded or decoded."""
    if not isinstance(kind, inspect.StructType):
        return ["array" if isinstance(kind, inspect.NamedTupleType) else "map"]
    options = ["array" if kind.array_like else "map"]
    if isinstance(kind.tag, int):
        options.append(f"tag {kind.tag}")
    if kind.tag is not None and not kind.array_like:
        options.append(f"tag in {kind.tag_field!r}")
    if kind.forbid_unknown_fields:
        options.append("no unknown fields")
    if issubclass(kind.cls, Command):
        options.append(f"since level {kind.cls.min_cluster_version}")
    return options
