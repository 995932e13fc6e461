"""A Griffe extension that lists the fields of each result type in the Python reference.

The product describes a field in a comment, after or above it. mkdocstrings reads only docstrings.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Any

import griffe


class FieldTables(griffe.Extension):
    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        if not cls.path.startswith("trimaran.reports."):
            return
        fields = [
            griffe.DocstringAttribute(field.name, annotation=field.annotation, description=_describe(field))
            for field in cls.attributes.values()
            if not field.name.startswith("_")
        ]
        cls.docstring = cls.docstring or griffe.Docstring("", parent=cls)
        cls.docstring.parsed.append(griffe.DocstringSectionAttributes(fields))


def _describe(field: griffe.Attribute) -> str:
    """Return a property's docstring, or the comments above and after a field."""
    if field.docstring:
        return field.docstring.value
    preceding = (line.strip() for line in reversed(field.module.lines[: field.lineno - 1]))
    above = [line.removeprefix("# ") for line in takewhile(lambda line: line.startswith("# "), preceding)]
    after = [line.partition("  # ")[2] for line in field.lines]
    return " ".join([*reversed(above), *after]).strip()
