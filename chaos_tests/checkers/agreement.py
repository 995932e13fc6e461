"""Checks that the trackers agree: one leader per term, equal states at equal revisions, and convergence after
faults.

The first two are Election Safety and State Machine Safety from figure 3 of the Raft paper.
"""

from __future__ import annotations

from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import History, Sample

LEADER_WITHIN_SECONDS = 5.0
EQUAL_WITHIN_SECONDS = 15.0


# A node reports "leader" in its status. "led" is recorded when it sends entries as the leader of a term.
LEADER_ROLES = ("leader", "led")
# A pseudo-role that marks a recovery or restore, after which terms start over.
NEW_CLUSTER = "began a new cluster"


def check_leaders(samples: list[Sample]) -> Verdict:
    """Check that no term has two leaders."""
    name = "one leader per term"
    leaders: dict[int, Sample] = {}
    checked = 0
    for sample in samples:
        if sample.role == NEW_CLUSTER:
            leaders.clear()
        if sample.role not in LEADER_ROLES:
            continue
        checked += 1
        known = leaders.setdefault(sample.term, sample)
        if known.node != sample.node:
            return violated(
                name,
                checked,
                f"term {sample.term} was led by {known.node} and by {sample.node}",
                sample.at_ns,
            )
    return held(name, checked, f"{len(leaders)} terms")


def check_digests(samples: list[Sample]) -> Verdict:
    """Check that nodes at the same log position have the same state digest."""
    name = "equal digests at equal revisions"
    digests: dict[tuple[int, str], Sample] = {}
    compared = 0
    for sample in samples:
        if not sample.digest:
            continue
        known = digests.setdefault((sample.revision, sample.idempotency_hash), sample)
        if known is not sample:
            compared += 1
        if known.digest != sample.digest:
            return violated(
                name, compared,
                f"at revision {sample.revision} {known.node} has {known.digest[:16]}, {sample.node} has {sample.digest[:16]}",
                sample.at_ns,
            )  # fmt: skip
    return held(name, compared)


def check_liveness(history: History, nodes: set[str]) -> Verdict:
    """Check that the cluster elects a leader and converges within the time limits after all faults are healed."""
    name = "liveness after the faults"
    if not history.healed_ns:
        return Verdict(
            name=name, result="unknown", checked=0, message="the run never reached the healed phase"
        )
    after = sorted(
        (sample for sample in history.samples if sample.at_ns >= history.healed_ns),
        key=lambda sample: sample.at_ns,
    )
    leader_at = next((sample.at_ns for sample in after if sample.role == "leader"), None)
    if leader_at is None or leader_at > history.healed_ns + LEADER_WITHIN_SECONDS * 1e9:
        return violated(
            name, len(after), f"no leader within {LEADER_WITHIN_SECONDS:.0f} s", history.healed_ns
        )
    latest: dict[str, tuple[int, str]] = {}
    for sample in after:
        if sample.digest:
            latest[sample.node] = (sample.revision, sample.digest)
        if set(latest) >= nodes and len(set(latest.values())) == 1:
            if sample.at_ns > history.healed_ns + EQUAL_WITHIN_SECONDS * 1e9:
                break
            return held(name, len(after), f"leader after {(leader_at - history.healed_ns) / 1e9:.2f} s, converged after "
                        f"{(sample.at_ns - history.healed_ns) / 1e9:.2f} s")  # fmt: skip
    return violated(
        name, len(after), f"did not converge within {EQUAL_WITHIN_SECONDS:.0f} s: {latest}", history.healed_ns
    )
