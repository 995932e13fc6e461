"""The result type of all checkers. A verdict is `held`, `violated`, or `unknown` if the check was inconclusive."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct


class Verdict(Struct, kw_only=True):
    name: str
    result: Literal["held", "violated", "unknown"]
    checked: int  # The number of items examined. 0 reveals a vacuous check.
    message: str = ""
    first_bad_ns: int | None = None
    operations: list[int] = []  # Ids of the operations that demonstrate the violation.


def held(name: str, checked: int, message: str = "") -> Verdict:
    return Verdict(name=name, result="held", checked=checked, message=message)


def violated(
    name: str,
    checked: int,
    message: str,
    first_bad_ns: int | None = None,
    operations: list[int] | None = None,
) -> Verdict:
    return Verdict(
        name=name, result="violated", checked=checked, message=message, first_bad_ns=first_bad_ns,
        operations=operations or [],
    )  # fmt: skip
