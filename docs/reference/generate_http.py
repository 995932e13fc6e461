"""The generator of `docs/reference/http.md` and of the pages in `docs/reference/problems/`.

    python docs/reference/generate_http.py

The texts come from the declarations of the operations, `cluster/api/problems.py`, `state_machine/events.py` and
`state_machine/limits.py`. A test fails when the pages are out of date.
"""

from __future__ import annotations

import inspect
import typing
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Meta, Struct

from cluster.api import types as t
from cluster.api.openapi import query_parameters
from cluster.api.problems import KINDS, Kind
from cluster.api.routes import ROUTES
from state_machine import events, limits
from state_machine.operations import Access, Route

_ACCESS = {
    Access.OPEN: "anyone",
    Access.SESSION: "signed in",
    Access.OPERATOR: "operator",
    Access.INVITE: "invite",
}

_INTRODUCTION = """\
# The tracker's HTTP API

<!-- Written by `docs/reference/generate_http.py` from the code; do not edit. -->

Every node answers every request. Bodies and answers are JSON. A running node describes the same API in OpenAPI 3.1 at
`/openapi.json`. Names in paths are percent-encoded UTF-8.

**Every answer** has the fields `node` (the node that answered), `leader`, `term` and `revision`. The answer to a write has the
revision of the change, and a repeated write gets the revision of its first answer.

**Sessions.** `POST /v1/sessions` returns a session, which the caller sends as `Authorization: Bearer SESSION`. Operators have
no account: they show a client certificate of the cluster's CA. A node checks the session first, then the membership, then
whether the resource exists. So a caller who is not a member of a group gets the same 403 for every resource in it.

**Writes** with "yes" in the column *key* need the header `Idempotency-Key`, a new UUIDv7 for each request. A request that is
repeated with the same key, to any node, gets the first answer. Another request with the same key is refused
([request-mismatch](problems/request-mismatch.md)). The cluster keeps the answers of the latest {kept:,} writes, but at most
{kept_mib} MiB of them. It refuses to repeat older ones ([request-too-old](problems/request-too-old.md)), and never executes a
request twice.

**Reads** accept `consistency=linearizable` (the default) or `stale`, and `min_revision`. The contents of a group are always
read linearizably, because the caller's membership must be up to date.

**Lists** that can grow come in pages of at most 2,000 rows and about 1 MiB ([Page](#page)). While `next` is not empty, send it as
`cursor` to any node. The pages are not a snapshot, but they contain every row that existed throughout. To keep a list up to date,
watch from the revision of its first page.

**Problems** are documents in the form of RFC 9457 (`application/problem+json`). `outcome` is `definite` when the request had no
effect, and `indefinite` when it may have had one. `hint` says what to do next. Each `type` has a page: {pages}.

**Watch.** `GET /v1/watch?prefix=&since=` is a stream of server-sent events. Each message has a revision as its id, and contains
the events of that revision that the caller may see. While the node has a quorum, it sends a heartbeat every 250 ms, or up to
`heartbeat_ms` apart if the caller gives that: the comment
`: hb` and an id line with the present revision. To resume at any node, send the latest id as `since` or `Last-Event-ID`. When
the node no longer keeps all events after that revision, it answers 410: list the resources again, then watch from the revision
of that answer. A node that ends a stream first sends an event named `end`, with a `reason` (slow, session-ended, history-lost, diverged
or stopping) and a `hint`.
"""


def pages(folder: Path) -> dict[Path, str]:
    """Return the text of every page by its path."""
    found = {folder / "http.md": _http()}
    for kind in KINDS.values():
        found[folder / "problems" / f"{kind.code}.md"] = _problem(kind)
    return found


def write(folder: Path) -> None:
    wanted = pages(folder)
    for stale in set((folder / "problems").glob("*.md")) - wanted.keys():
        stale.unlink()
    for path, text in wanted.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


def _http() -> str:
    links = ", ".join(f"[{code}](problems/{code}.md)" for code in sorted(KINDS))
    parts = [
        _INTRODUCTION.format(
            kept=limits.REQUESTS_KEPT_MAX, kept_mib=limits.REQUESTS_KEPT_BYTES_MAX >> 20, pages=links
        ),
        "## Routes\n",
        "| method | path | access | key | |\n|---|---|---|---|---|",
        *(_row(route) for route in ROUTES),
        "",
        *(_route(route) for route in ROUTES),
        "## Types\n",
        *(_type(shape) for shape in _types()),
        "## Events\n",
        _events(),
        "## Limits\n",
        "| limit | value |\n|---|---|",
        *(f"| `{name}` | {value:,} |" for name, value in vars(limits).items() if name.isupper()),
    ]
    return "\n".join(parts).rstrip() + "\n"


def _row(route: Route) -> str:
    key = "yes" if route.writes else ""
    return (
        f"| {route.method} | [`{route.path}`](#{route.name}) | {_ACCESS[route.access]} | {key} "
        f"| {route.summary} |"
    )


def _route(route: Route) -> str:
    lines = [f"### {route.name}\n", f"`{route.method} {route.path}` — {route.summary}.\n"]
    if route.description:
        lines.append(route.description + "\n")
    if parameters := query_parameters(route):
        for name, schema, about in parameters:
            lines.append(f"- `?{name}=` {schema['type']}: {about}")
        lines.append("")
    body = (
        "no body" if route.body is None else f"{_link(route.body)}, up to {route.body_bytes_max >> 10:,} KiB"
    )
    answer = "not JSON" if route.answer is None else _link(route.answer)
    lines.append(f"Body: {body}. Answer: {answer}.\n")
    return "\n".join(lines)


def _link(shape: type) -> str:
    return f"[{shape.__name__}](#{shape.__name__.lower()})"


def _types() -> list[type[Struct]]:
    """Return the types of bodies and answers, and those that they contain, by name."""
    found: set[type[Struct]] = set()
    pending: list[Any] = [t.Page, t.Problem]
    pending += [shape for route in ROUTES for shape in (route.body, route.answer, route.stream_of)]
    while pending:
        shape = pending.pop()
        pending += typing.get_args(shape)
        if isinstance(shape, type) and issubclass(shape, Struct) and shape not in found:
            found.add(shape)
            pending += [field.type for field in msgspec.structs.fields(shape)]
    return sorted(found, key=lambda shape: shape.__name__)


def _type(shape: type[Struct]) -> str:
    lines = [f"### {shape.__name__}\n"]
    text = shape.__doc__
    if text and not text.startswith(f"{shape.__name__}("):
        lines.append(inspect.cleandoc(text) + "\n")
    envelope = set(t.Answer.__struct_fields__) if issubclass(shape, t.Answer) else set()
    rows = [field for field in msgspec.structs.fields(shape) if field.name not in envelope]
    if not rows:
        return lines[0] + "\nOnly the fields of every answer.\n"
    lines.append("| field | type | default |\n|---|---|---|")
    for field in rows:
        default = "" if field.default is msgspec.NODEFAULT else f"`{_literal(field.default)}`"
        lines.append(f"| `{field.encode_name}` | {_spell(field.type)} | {default} |")
    return "\n".join(lines) + "\n"


def _literal(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _spell(annotation: Any) -> str:
    """Describe a type in words, with its limits."""
    origin = typing.get_origin(annotation)
    if origin is typing.Annotated:
        base, *metas = typing.get_args(annotation)
        bounds = "; ".join(_bounds(meta) for meta in metas if isinstance(meta, Meta))
        return f"{_spell(base)} ({bounds})" if bounds else _spell(base)
    if origin is tuple and ... not in typing.get_args(annotation):
        return f"[{', '.join(_spell(item) for item in typing.get_args(annotation))}]"
    if origin in (list, tuple):
        return f"list of {_spell(typing.get_args(annotation)[0])}"
    if origin is dict:
        return f"object with values of {_spell(typing.get_args(annotation)[1])}"
    if origin is typing.Literal:
        return " or ".join(f"`{_literal(value)}`" for value in typing.get_args(annotation))
    arguments = typing.get_args(annotation)
    if arguments:
        return " or ".join(_spell(argument) for argument in arguments)
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        return _link(annotation)
    names = {str: "text", int: "whole number", float: "number", bool: "true or false", type(None): "null"}
    return names.get(annotation, "any")


def _bounds(meta: Meta) -> str:
    limits_in_words = [
        ("at least", meta.ge),
        ("at most", meta.le),
        ("length at least", meta.min_length),
        ("length at most", meta.max_length),
    ]
    found = [f"{words} {value:,}" for words, value in limits_in_words if value is not None]
    if meta.pattern is not None:
        found.append(f"`{meta.pattern}`")
    return ", ".join(found)


def _events() -> str:
    """Return the table in the docstring of `state_machine/events.py`."""
    text = inspect.cleandoc(events.__doc__ or "")
    return "\n".join(line for line in text.splitlines() if line.startswith("|")) + "\n"


def _problem(kind: Kind) -> str:
    meaning = {
        "definite": "definite: the request had no effect, and will have none",
        "indefinite": "indefinite: the request may have taken effect, or may still do so",
    }
    again = "may succeed, at this or another node" if kind.retry else "gets the same answer"
    return (
        f"# {kind.title}\n\n"
        "<!-- Written by `docs/reference/generate_http.py` from the code; do not edit. -->\n\n"
        f"`{kind.type}` · status {kind.status}\n\n"
        f"{kind.about}\n\n"
        f"**What to do.** {kind.advice}\n\n"
        f"| | |\n|---|---|\n| outcome | {meaning[kind.outcome]} |\n"
        f"| the same request again, unchanged | {again} |\n"
    )


if __name__ == "__main__":
    write(Path(__file__).parent)
