"""The base class of immutable structs whose fields are passed by name, and conversion between structs."""

from __future__ import annotations

from typing import Any, dataclass_transform

from msgspec import Struct, StructMeta, convert, field
from msgspec.structs import asdict


class _KeywordOnly(StructMeta):
    """Applies `kw_only` to every subclass. Unlike msgspec's other options, it is not inherited."""

    def __new__(cls, *args: Any, **options: Any) -> _KeywordOnly:
        options.setdefault("kw_only", True)
        return super().__new__(cls, *args, **options)


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(field,))
class FrozenStruct(Struct, metaclass=_KeywordOnly, frozen=True):
    """A frozen struct with keyword-only fields, such as an RPC result."""


def convert_struct[S: Struct](source: Struct, target: type[S], /, **fields: object) -> S:
    """Build a `target` from the fields of `source` that it also has. `fields` add to those, or replace them."""
    return convert(asdict(source) | fields, target, from_attributes=True)
