from __future__ import annotations

from typing import Literal

from trimaran.structs import FrozenStruct


class Problem(FrozenStruct):
    """An error response, sent as `application/problem+json` (RFC 9457).

    `outcome` is "definite" if the request certainly had no effect, and "indefinite" if it may have taken
    effect.
    """

    type: str  # A URI reference that identifies the kind of error, such as "/problems/denied".
    title: str
    status: int
    detail: str
    outcome: Literal["definite", "indefinite"]
    hint: str = ""
    field: str = ""  # The invalid parameter, header or body field, if any.
    code: str = ""  # The last segment of `type`.
    reason: str = ""  # A more specific code, such as "not_a_member" or "no_quorum".
    retry_after_seconds: float | None = None
    node: str = ""
    leader: str | None = None
    term: int = 0
    revision: int = 0
