"""The failure of a run."""

from __future__ import annotations


class Violation(Exception):
    """The product broke the named check."""

    def __init__(self, check: str, detail: str) -> None:
        super().__init__(f"{check}: {detail}")
        self.check = check
