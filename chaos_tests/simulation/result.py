"""The result of one simulated run, and the exception that aborts a run."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field


class ViolationError(BaseException):
    """An invariant was violated. This is a `BaseException`, so that the code under test cannot catch it by
    accident.
    """


@dataclass(slots=True)
class Result:
    """The statistics, violations and trace digest of a run. The same seed always gives the same digest."""

    seed: int
    scenario: str
    virtual_seconds: float = 0.0
    acknowledged: int = 0  # The number of acknowledged writes.
    reads: int = 0  # The number of confirmed reads.
    terms: int = 0  # The number of terms that had a leader.
    violations: list[str] = field(default_factory=list)
    # How often each kind of fault or rare event occurred.
    fault_counts: Counter[str] = field(default_factory=Counter)
    digest: str = ""
