"""The body of an error response."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct


class Problem(Struct, frozen=True, kw_only=True):
    """A refusal, sent as `application/problem+json` (RFC 9457)."""

    type: str  # a page under docs/reference/problems, e.g. "/problems/denied"
    title: str
    status: int
    detail: str
    outcome: Literal["definite", "indefinite"]
    hint: str = ""
    field: str = ""
    code: str = ""  # the last part of `type`
    reason: str = ""  # a more specific error code, such as "not_a_member", if a rule rejected the change
    retry_after_seconds: float | None = None
    node: str = ""
    leader: str | None = None
    term: int = 0
    revision: int = 0
