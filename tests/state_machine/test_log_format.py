"""Pins the format of the Raft log, which every later release must be able to read.

If this test fails after a deliberate change, update the golden file and review its diff:

    python tests/state_machine/test_log_format.py

After a release, only two changes are compatible: a new command with a higher `min_cluster_version`, and a field that is appended
with a default. Commands are encoded as arrays, so the order of the fields is part of the format.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec import inspect

from state_machine.commands import Command, Entry

GOLDEN_FILE = Path(__file__).with_name("log_format.txt")


def describe_log_format() -> str:
    """Describe `Entry` and every struct that it can contain, in the order of their tags or names."""
    structs: dict[str, str] = {}

    def describe(kind: inspect.Type) -> str:
        match kind:
            case inspect.StructType():
                name = str(kind.tag or kind.cls.__name__)
                encoding = "array" if kind.array_like else "map"
                cluster_version = (
                    f", since level {kind.cls.min_cluster_version}" if issubclass(kind.cls, Command) else ""
                )
                fields = "".join(f"    {describe_field(field)}\n" for field in kind.fields)
                structs[name] = f"{name} ({encoding}{cluster_version})\n{fields}"
                return "command" if issubclass(kind.cls, Command) else name
            case inspect.UnionType():
                return " | ".join(dict.fromkeys(map(describe, kind.types)))
            case inspect.LiteralType():
                return " | ".join(map(repr, kind.values))
            case inspect.VarTupleType():
                return f"[{describe(kind.item_type)}, ...]"
            case inspect.TupleType():
                return f"[{', '.join(map(describe, kind.item_types))}]"
            case inspect.DictType():
                return f"{{{describe(kind.key_type)}: {describe(kind.value_type)}}}"
            case inspect.Metadata():
                return describe(kind.type)
        # A constraint decides which entries can be decoded, so it is part of the format too.
        constraints = [
            f"{key}={value}" for key, value in msgspec.structs.asdict(kind).items() if value is not None
        ]
        name = type(kind).__name__.removesuffix("Type").lower()
        if constraints == [f"ge={-(2**62)}", f"le={2**62}"]:
            return "milliseconds"
        return f"{name}({', '.join(constraints)})" if constraints else name

    def describe_field(field: inspect.Field) -> str:
        default = "" if field.required else f" = {field.default!r}"
        return f"{field.name}: {describe(field.type)}{default}"

    describe(inspect.type_info(Entry))
    return "\n".join(text for _, text in sorted(structs.items()))


def test_the_log_format_is_unchanged() -> None:
    assert describe_log_format() == GOLDEN_FILE.read_text(), __doc__


if __name__ == "__main__":
    GOLDEN_FILE.write_text(describe_log_format())
