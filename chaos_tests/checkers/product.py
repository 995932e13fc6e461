"""Checks user-visible guarantees (revocation, leases, download integrity, deadlines) and the validity of the run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import Fault, History, Load, Operation, Presence, Transfer, Uptime
from chaos_tests.machine_load import LOAD_SAMPLE_SECONDS
from testkit.files import paths_below

DEADLINE_SLACK_SECONDS = 1.0
READING_GAP_SECONDS = 3.0  # A longer pause between two reads counts as an outage.


def check_removals(operations: list[Operation]) -> Verdict:
    """Check that a removed member is denied on every tracker, until a later acceptance may have taken effect.

    The evidence is the `access` operations on the membership's key, which end as `ok` if access was granted.
    """
    name = "removed members are denied"
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    checked = 0
    for key, group in by_key.items():
        removals = [
            operation for operation in group if operation.name in ("kick", "leave") and operation.end == "ok"
        ]
        grants = [
            operation
            for operation in group
            if operation.name == "accept" and operation.end in ("ok", "unknown")
        ]
        for access in (
            operation for operation in group if operation.name == "access" and operation.end != "fail"
        ):
            before = [candidate for candidate in removals if candidate.end_ns < access.call_ns]
            if not before:
                continue
            removal = max(before, key=lambda candidate: candidate.end_ns)
            # The access is legitimate if an acceptance may have taken effect between the removal and the access.
            explained = any(
                (grant.end_ns > removal.call_ns or grant.open) and grant.call_ns < access.end_ns
                for grant in grants
            )
            if explained:
                continue
            checked += 1
            if access.end == "ok":
                late = (access.call_ns - removal.end_ns) / 1e9
                return violated(
                    name, checked,
                    f"{key}: access granted on {access.node} {late:.3f} s after the removal had been acknowledged",
                    access.call_ns, [removal.id, access.id],
                )  # fmt: skip
    return held(name, checked)


def check_leases(
    presences: list[Presence], lives: list[Uptime], gone_within_seconds: float, settle_seconds: float
) -> Verdict:
    """Check that swarms list live peers after `settle_seconds`, and drop dead peers within `gone_within_seconds`.

    Presences come from linearizable reads, so there are none while the cluster has no leader. A peer that started
    during such an outage gets `settle_seconds` from the end of the outage.
    """
    name = "leases are accurate"
    by_peer: dict[str, list[Uptime]] = defaultdict(list)
    for life in lives:
        by_peer[life.peer_id].append(life)
    checked = 0
    listed: set[tuple[str, int]] = set()
    available_ns: int | None = None  # When the current run of uninterrupted reads began.
    last_ns = 0
    for presence in sorted(presences, key=lambda presence: presence.at_ns):
        spans = by_peer.get(presence.peer_id, [])
        alive = any(
            life.from_ns + settle_seconds * 1e9 <= presence.call_ns and presence.at_ns <= life.to_ns
            for life in spans
        )
        started_lives = [life for life in spans if life.from_ns <= presence.at_ns]
        long_gone = bool(started_lives) and all(
            life.to_ns + gone_within_seconds * 1e9 < presence.call_ns for life in started_lives
        )
        if presence.seen and alive:
            listed.add((presence.peer_id, max(life.from_ns for life in started_lives)))
        if available_ns is None or presence.call_ns > last_ns + READING_GAP_SECONDS * 1e9:
            available_ns = presence.call_ns
        last_ns = max(last_ns, presence.at_ns)
        if alive:
            checked += 1
            # A peer that started during an outage gets its time to announce from the end of the outage.
            was_listed = (presence.peer_id, max(life.from_ns for life in started_lives)) in listed
            settled = available_ns + settle_seconds * 1e9 <= presence.call_ns
            if not presence.seen and (was_listed or settled):
                return violated(
                    name, checked, f"live peer {presence.peer_id[:8]} was dropped", presence.at_ns
                )
        elif long_gone:
            checked += 1
            if presence.seen:
                return violated(
                    name, checked, f"dead peer {presence.peer_id[:8]} is still listed", presence.at_ns
                )
    return held(name, checked)


def check_transfers(transfers: list[Transfer]) -> Verdict:
    """Check that no download produced corrupt data, and that every download that could finish did."""
    name = "downloads complete intact"
    for transfer in transfers:
        label = f"{transfer.peer}: {transfer.group}/{transfer.name}"
        if transfer.got_sha256 and transfer.got_sha256 != transfer.wanted_sha256:
            return violated(name, len(transfers), f"{label} is corrupt", transfer.end_ns)
        if transfer.can_finish and not transfer.got_sha256:
            return violated(
                name, len(transfers), f"{label} never finished (exit {transfer.exit_code})", transfer.begin_ns
            )
    return held(name, len(transfers), f"{sum(transfer.size_bytes for transfer in transfers)} bytes")


def check_deadlines(operations: list[Operation], loads: Sequence[Load] = ()) -> Verdict:
    """Check that every operation met its deadline. A miss that a stall of this process explains yields `unknown`."""
    name = "operations meet their deadlines"
    inconclusive = ""
    for operation in operations:
        late_ns = operation.end_ns - operation.deadline_ns
        if late_ns <= DEADLINE_SLACK_SECONDS * 1e9:
            continue
        description = (
            f"operation {operation.id} ({operation.name} {operation.key} on {operation.node}) ended "
            f"{late_ns / 1e9:.1f} s after its deadline"
        )
        stalled_seconds = sum(
            load.late_seconds
            for load in loads
            if load.at_ns <= operation.end_ns
            and load.at_ns + (LOAD_SAMPLE_SECONDS + load.late_seconds) * 1e9 >= operation.call_ns
        )
        if stalled_seconds * 1e9 < late_ns - DEADLINE_SLACK_SECONDS * 1e9:
            return violated(name, len(operations), description, operation.call_ns, [operation.id])
        if not inconclusive:
            inconclusive = (
                f"{description}, but the harness stalled for {stalled_seconds:.1f} s on a busy machine"
            )
    if inconclusive:
        return Verdict(name=name, result="unknown", checked=len(operations), message=inconclusive)
    return held(name, len(operations))


def check_logs(folder: Path) -> Verdict:
    """Check that no process printed a traceback."""
    name = "no tracebacks"
    logs = paths_below(folder, "*.log")
    for log in logs:
        if log.name.startswith("journal-"):
            continue
        text = log.read_text(errors="replace")
        offset = text.find("Traceback (most recent call last)")
        if offset >= 0:
            return violated(name, len(logs), f"{log.name}: {text[offset : offset + 3000].strip()}")
    return held(name, len(logs))


def check_nodes(faults: list[Fault]) -> Verdict:
    """Check that no fault recorded a violation, such as a tracker that started on a corrupt journal or crashed."""
    name = "trackers behave correctly under each fault"
    for fault in faults:
        if fault.violation:
            return violated(name, len(faults), fault.violation, fault.begin_ns)
    return held(name, len(faults))


def check_run_validity(history: History, operations_per_second_min: float, kinds: set[str]) -> Verdict:
    """Check that the run was meaningful: enough operations completed, and each of these fault kinds had an effect."""
    name = "the run exercised the system"
    # Measure from the first operation, so that the set-up time does not count.
    started_ns = min((operation.call_ns for operation in history.operations), default=0)
    seconds = max((history.healed_ns or history.end_ns) - started_ns, 1) / 1e9
    acknowledged = sum(operation.end in ("ok", "rejected") for operation in history.operations)
    rate = acknowledged / seconds
    if rate < operations_per_second_min:
        return violated(
            name, acknowledged, f"{rate:.1f} acknowledged operations/s, below {operations_per_second_min}"
        )
    effective = {fault.kind for fault in history.faults if fault.had_effect}
    if missing := sorted(kinds - effective):
        return violated(
            name, len(history.faults), f"these faults had no visible effect: {', '.join(missing)}"
        )
    return held(
        name,
        len(history.faults),
        f"{rate:.0f} acknowledged operations/s, faults: {', '.join(sorted(effective)) or 'none'}",
    )
