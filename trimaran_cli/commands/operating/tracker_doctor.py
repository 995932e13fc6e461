"""The `tracker doctor` command, which runs read-only health checks on a node, its cluster or a snapshot.

The checks authenticate with the node's own certificate, so they need no operator.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import compress
from pathlib import Path
from typing import Annotated, Final

from cyclopts import Parameter

from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.faults import CLOCK_ERROR_MS_MAX
from cluster.client.survey import ClusterStatus
from cluster.node.config import NodeConfig, host_port, load_config
from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.errors import ConfigError, NodeConflictError, NodeError
from cluster.node.folder_checks import OPERATOR_DAYS, Finding, Severity, certificate_finding, check_folder
from cluster.node.recovery.saved_snapshots import PASSPHRASE_VARIABLE, find_snapshot
from cluster.node.recovery.saved_state import SavedState, read_node, read_snapshot, snapshot_summary
from cluster.node.recovery.sealed_key import unseal
from cluster.raft.storage.stamp import CONFLICT_MESSAGE
from peer.home.account import tracker_client
from peer.rpc.admin.health import check_trackers
from state_machine.cluster_version import CLUSTER_VERSION_MAX
from state_machine.limits import DAY_MS
from state_machine.queries import table_row_counts
from state_machine.schema.timestamps import rfc3339
from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_time
from trimaran.hints import command_line
from trimaran.home import expand_path, recorded_data_folder
from trimaran.reports import Diagnosis, Fault
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import with_cluster_of

from .cluster_status import REPLACE

_SNAPSHOT_DAYS: Final = 2  # An older last snapshot causes a warning.
_CONNECT_SECONDS: Final = 3.0


async def doctor(
    path: Annotated[str, Parameter(name="DIR|SNAPSHOT", env_var="TRIMARAN_DATA_DIR")] = "",
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Check a node and its cluster, or verify a snapshot. Nothing is changed.

    For a node, it checks the clocks, certificates, keys, addresses, disk, state consistency and last snapshot. Run it on
    the node's machine, as the node's user. If the node is stopped, it also verifies the Raft log and shows how far it
    goes. Given a directory of snapshots, it verifies the newest one. If TRIMARAN_SNAPSHOT_PASSPHRASE is set, it tests
    that passphrase too.

    Each check is fine, soon (it will break soon) or broken. The exit code is that of the worst: 0, 1 or 2.

    For example:

        trimaran tracker doctor /var/lib/trimaran
        trimaran tracker doctor /var/lib/trimaran-snapshots

    Args:
        path: A node's data directory (by default the one created on this device), a snapshot, or a directory of snapshots.
    """
    target = expand_path(path) if path else recorded_data_folder(common.home_folder)
    if target is not None:
        DataFolder(target).require_access()
        if path and not target.exists():
            raise usage_error(f"{target} does not exist.", "Check the path, and whether its disk is mounted.")
    if path and target is not None and not DataFolder(target).settings.exists():
        findings, saved = _check_snapshot(find_snapshot(target))
    else:
        findings, saved = await _check_node(common, load_config(target))
    common.output.result_table(
        {"checks": findings} | saved,
        ("CHECK", "STATE", "FOUND"),
        [
            (
                finding.name,
                finding.state if finding.state is Severity.OK else finding.state.upper(),
                f"{finding.detail.removesuffix('.')}. {finding.hint}" if finding.hint else finding.detail,
            )
            for finding in findings
        ],
        empty="",
    )
    # `Severity` is declared in order of severity, so the position of the worst state is the exit code.
    return max(list(Severity).index(finding.state) for finding in findings)


def _check_snapshot(path: Path) -> tuple[list[Finding], dict[str, object]]:
    """Load a whole snapshot, and return the findings and its JSON summary. Raises `SnapshotError` if it is damaged."""
    about, state = read_snapshot(path)
    saved = f"{path}, saved {format_time(rfc3339(about.created_at_ms))} by node {about.node}, version {about.version}"
    findings = [
        Finding("snapshot", Severity.OK, saved),
        _check_sealed_key(about.sealed_ca_key),
        _check_state(state),
    ]
    return findings, snapshot_summary(path, about, state)


def _check_sealed_key(sealed_ca_key: str) -> Finding:
    """Check that `tracker restore` could decrypt a snapshot's CA key with the passphrase in the environment."""
    if not sealed_ca_key:
        return Finding("CA key", Severity.OK, "not included")
    if not (passphrase := os.environ.get(PASSPHRASE_VARIABLE)):
        found = (
            f"included, encrypted; the passphrase was not tested, because {PASSPHRASE_VARIABLE} is not set"
        )
        return Finding("CA key", Severity.OK, found)
    try:
        unseal(sealed_ca_key, passphrase)
    except ConfigError:
        advice = "Use the passphrase with which the snapshot was saved, or save a new snapshot."
        return Finding(
            "CA key", Severity.BROKEN, f"the passphrase in {PASSPHRASE_VARIABLE} does not decrypt it", advice
        )
    return Finding("CA key", Severity.OK, "included, encrypted; the passphrase is correct")


async def _check_node(common: CommonOptions, config: NodeConfig) -> tuple[list[Finding], dict[str, object]]:
    """Return the findings for a node and its cluster and, if the node is stopped, the JSON summary of its state."""
    # This rejects data of an incompatible version before anything is written.
    ClusterIdentity.load(config.folder)
    now = datetime.now(UTC)
    findings = await asyncio.to_thread(lambda: list(check_folder(config.folder, now)))
    findings += await _check_cluster(with_cluster_of(common, config.data_dir), config, now)
    rejoin = f"Get the log from the other nodes: {command_line('tracker rejoin', config.data_dir)}"
    try:
        state = await asyncio.to_thread(read_node, config.data_dir)
    except NodeConflictError:  # The node is running, and verified its log when it started.
        return findings, {}
    except NodeError as error:
        return [*findings, Finding("log", Severity.BROKEN, str(error), rejoin)], {}
    log = f"up to entry {state.last_index} of term {state.last_term}"
    if state.changed_at_ms:
        log += f", last changed {format_time(rfc3339(state.changed_at_ms))}"
    if damage := CONFLICT_MESSAGE if config.folder.has_conflict() else state.damage:
        findings.append(Finding("log", Severity.BROKEN, f"{log}. {damage}", rejoin))
    else:
        findings.append(Finding("log", Severity.OK, log))
    return [*findings, _check_state(state)], state.summary()


def _check_state(state: SavedState) -> Finding:
    rows = table_row_counts(state.machine.state)
    content = ", ".join(format_count(rows[f"{noun}s"], noun) for noun in ("user", "group", "file"))
    cluster = f"cluster {state.cluster_id} at version {state.machine.cluster_version} (this build supports {CLUSTER_VERSION_MAX})"
    return Finding("state", Severity.OK, f"revision {state.machine.revision} of {cluster}: {content}")


async def _check_cluster(common: CommonOptions, config: NodeConfig, now: datetime) -> list[Finding]:
    node = config.folder
    async with tracker_client(common, certificate=(node.certificate, node.key)) as client:
        health = await check_trackers(client, common, is_operator=True, node_seconds=_CONNECT_SECONDS)
        findings = list(map(_as_finding, health.problems))
        if (status := health.cluster) is None:
            return findings
        findings += [*_check_status(status), await _check_addresses(status)]
        try:
            findings += await _check_operators_and_snapshot(client, now)
        except TrackerError as error:
            findings.append(
                Finding("last snapshot", Severity.WARNING, f"unknown: {error.message}", error.hint)
            )
        return findings


def _as_finding(problem: Diagnosis) -> Finding:
    name = "space quota" if problem.code == Fault.TRACKER_SPACE_LOW else "nodes"
    is_broken = problem.stops_sync or problem.code == Fault.TRACKER_FORMER_CA
    # The other details end with commands, which a table cannot show well.
    reasons = [line for line in problem.details if line.partition(": ")[0] in problem.trackers]
    found = " ".join([problem.cause, *reasons])
    return Finding(name, Severity.BROKEN if is_broken else Severity.WARNING, found, problem.remedy)


def _check_status(status: ClusterStatus) -> Iterator[Finding]:
    """Yield the findings that are not problems of the diagnosis."""
    problems = status.problems
    if all(problem.code == Fault.TRACKER_SPACE_LOW for problem in problems):
        found = "the only node is ready" if len(status.nodes) == 1 else f"all {len(status.nodes)} are ready"
        if status.tolerates_one_failure:
            yield Finding("nodes", Severity.OK, f"{found}; one more may fail")
        else:
            advice = "Run three or five nodes, so that one may fail." if len(status.nodes) < 3 else ""
            yield Finding("nodes", Severity.WARNING, found, advice)
    if status.space_used_percent is not None and all(
        problem.code != Fault.TRACKER_SPACE_LOW for problem in problems
    ):
        yield Finding("space quota", Severity.OK, f"{status.space_used_percent} % used")

    wrong = max(status.nodes, key=lambda node: abs(node.clock_ahead_ms))
    if abs(wrong.clock_ahead_ms) > CLOCK_ERROR_MS_MAX:
        found = f"the clock of {wrong.id} is wrong by {abs(wrong.clock_ahead_ms) / 1000:.0f} s"
        yield Finding("clocks", Severity.BROKEN, found, "Synchronize it with NTP.")
    elif unreachable := [node.id for node in status.nodes if not node.reachable]:
        advice = f"A node whose clock is far off rejects certificates. See: {command_line('cluster status')}"
        yield Finding("clocks", Severity.WARNING, f"unknown for {', '.join(unreachable)}", advice)
    else:
        yield Finding("clocks", Severity.OK, f"they differ by less than {CLOCK_ERROR_MS_MAX // 1000} s")

    if status.diverged:
        found = f"{', '.join(status.diverged)} does not hold the same data as the other nodes"
        yield Finding("equal data", Severity.BROKEN, found, REPLACE)
    else:
        yield Finding("equal data", Severity.OK, "no difference was found")


async def _check_addresses(status: ClusterStatus) -> Finding:
    """Check that this device can reach both addresses of each node, and that each node is connected to all others."""

    async def is_unreachable(raft: str) -> bool:
        address = host_port(raft, field="raft", source="raft")
        try:
            async with asyncio.timeout(_CONNECT_SECONDS):
                _, writer = await asyncio.open_connection(address.host, address.port)
        except OSError, TimeoutError:
            return True
        writer.transport.abort()
        return False

    # A node in a home needs no open Raft port.
    raft_addresses = [node.raft for node in status.nodes if not node.is_in_home]
    raft_failures = await asyncio.gather(*map(is_unreachable, raft_addresses))
    unreachable = [
        node.address
        for node in status.nodes
        if not node.reachable or (node.is_indirect and not node.is_in_home)
    ]
    unreachable += compress(raft_addresses, raft_failures)
    broken = [f"{address} is unreachable from here" for address in unreachable]
    broken += [
        f"{node.id} has no connection to {other}" for node in status.nodes for other in node.cut_off_from
    ]
    if not broken:
        return Finding("addresses", Severity.OK, "all nodes reach each other")
    advice = "Check that these nodes run, their addresses in node.toml, and the firewalls."
    return Finding("addresses", Severity.BROKEN, "; ".join(broken), advice)


async def _check_operators_and_snapshot(client: TrackerClient, now: datetime) -> list[Finding]:
    now_ms = now.timestamp() * 1000
    findings = [
        certificate_finding(
            f"operator {operator.name}",
            datetime.fromtimestamp(operator.expires_at_ms / 1000, UTC),
            now,
            OPERATOR_DAYS,
            f"It is renewed when it is used: {command_line('cluster operator list', operator='DIR')}",
        )
        for operator in (await client.list_operators()).operators
        if not operator.revoked_at_ms and operator.expires_at_ms > now_ms
    ]
    if not findings:
        findings.append(
            Finding(
                "operators",
                Severity.WARNING,
                "there is none",
                f"Add one: {command_line('cluster operator add', data_dir='DIR')}",
            )
        )
    # `cluster snapshot` records each verified backup in the audit log, which lists the newest entry first.
    entries = (await client.operators_log()).entries
    saved_ms = next((entry.at_ms for entry in entries if entry.action == "confirm_snapshot"), None)
    days = None if saved_ms is None else (now_ms - saved_ms) / DAY_MS
    is_fine = days is not None and days < _SNAPSHOT_DAYS
    findings.append(
        Finding(
            "last snapshot",
            Severity.OK if is_fine else Severity.WARNING,
            "none was saved" if days is None else f"{format_count(round(days), 'day')} ago",
            "" if is_fine else f"Save one every night: {command_line('cluster snapshot', 'FILE')}",
        )
    )
    return findings
