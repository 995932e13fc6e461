"""Runs the phases of the hostile-client test, checks the outcome, and reports latency and memory.

Latency and memory are only reported, never asserted.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
from prometheus_client.parser import text_string_to_metric_families

from benchmarks import results
from chaos_tests.hostile.attacker import AttackStats
from chaos_tests.hostile.attacks import (
    ATTACKS,
    Attack,
    AuditLogFlood,
    ExpandingManifests,
    IncompressibleManifests,
    LateRejection,
    Target,
)
from chaos_tests.hostile.device import Credentials, Device
from chaos_tests.hostile.honest import GROUP, SERVER_QUOTA_BYTES, HonestUsers, Sample
from cluster.api.snapshot_file import SnapshotFile
from state_machine import commands as c
from state_machine.limits import AUDIT_LOG_ENTRIES_MAX
from state_machine.machine import StateMachine
from state_machine.state.state import TABLES
from testkit.peers.processes import PASSWORD
from testkit.processes import Process
from testkit.trackers.processes import Trackers
from testkit.waiting import until

OPERATIONS: Final = ("publish", "sync", "download", "revoke")
STUCK_SECONDS: Final = 600.0  # The timeout of one step of a phase.


@dataclass(frozen=True)
class Size:
    phase_seconds: float  # The minimum duration of the baseline and attack phases.
    flood_files: int
    rename_devices: int
    audit_entries: int  # How many entries `AuditLogFlood` must write before the failover.
    attacks: tuple[type[Attack], ...] = ATTACKS


FULL: Final = Size(
    phase_seconds=30, flood_files=5_000, rename_devices=64, audit_entries=AUDIT_LOG_ENTRIES_MAX
)
SHORT: Final = Size(phase_seconds=0, flood_files=200, rename_devices=4, audit_entries=1)
# The attacks that cost little CPU time. The long tests run all of them.
SMOKE: Final = replace(SHORT, attacks=(LateRejection, AuditLogFlood))


class Scenario:
    def __init__(self, folder: Path, size: Size, trackers: Trackers, users: HonestUsers) -> None:
        self._folder, self._size, self._trackers, self._users = folder, size, trackers, users
        self._attacker: Process | None = None
        self._phases: dict[str, tuple[float, float]] = {}  # (start, end) in monotonic seconds.
        self._tallies = {attack.__name__: AttackStats() for attack in size.attacks}
        self._usage: dict[str, dict[str, Any]] = {}  # By process.

    async def run(self) -> None:
        await self._trackers.start()
        await self._users.start()
        await self._admit_attacker()
        admin_entries = self._users.ana.groups.log(GROUP)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._users.work())
            await self._phase("baseline", self._baseline)
            await self._phase("attack", self._attack)
            await self._phase("failover", self._failover)
            await self._phase("recovery", self._recover)
            await self._phase("eviction", self._evict)
            self._users.stop()
        self._read_tallies()
        self.stop_attacker()
        await self._check_processes()
        audit_log = self._users.ana.groups.log(GROUP)
        assert all(entry in audit_log for entry in admin_entries), "the audit log has lost an admin's action"
        await self._check_agreement()

    async def _admit_attacker(self) -> None:
        """Create the hostile member and the leaked key. Keep a token of each, to check later that revocation works."""
        client = self._trackers.client()
        await client.register("mal", PASSWORD)
        device = await Device().register(client, "mal")
        await device.client.send(c.RequestJoin(GROUP))
        self._users.ana.members.accept(GROUP, "mal", "member")
        secret, key_credentials = await self._users.create_key("leaked", write=True)
        member_credentials = await self._users.authorize(device)
        self._stolen: tuple[Credentials, Credentials] = (key_credentials, member_credentials)
        self._target = Target(
            trackers=self._trackers.urls,
            ca=str(self._trackers.ca),
            group=GROUP,
            member="mal",
            member_login=str(device.login.file),
            key_secret=secret,
            seeder=self._users.seeder,
            attacks=list(self._tallies),
            flood_files=self._size.flood_files,
            rename_devices=self._size.rename_devices,
        )

    # --- phases -----------------------------------------------------------------------------------------

    async def _phase(self, name: str, body: Callable[[], Awaitable[None]]) -> None:
        start = time.monotonic()
        self._phases[name] = (start, math.inf)
        await body()
        self._phases[name] = (start, time.monotonic())
        print(f"{name}: {time.monotonic() - start:.1f} s, load average {os.getloadavg()[0]:.1f}", flush=True)

    async def _baseline(self) -> None:
        await asyncio.gather(self._until_all_operations_complete(), asyncio.sleep(self._size.phase_seconds))

    async def _attack(self) -> None:
        """Start the attacker. The minimum duration counts from when all attacks have reached their targets."""
        path = self._folder / "target.json"
        path.write_bytes(msgspec.json.encode(self._target))
        command = [sys.executable, "-m", "chaos_tests.hostile.attacker", str(path)]
        self._attacker = Process(command, self._folder / "attacker.log")
        needed = {AuditLogFlood.__name__: self._size.audit_entries}
        await self._until_attacks("hit", lambda name, tally: tally.hits >= needed.get(name, 1))
        await self._baseline()
        if {ExpandingManifests, IncompressibleManifests} <= set(self._size.attacks):
            await self._check_manifests()

    async def _failover(self) -> None:
        """Kill the leader. Restart it when each operation has completed without it, and wait until it is ready."""
        await self._check_processes()  # The leader's counters and peak memory are lost when it is killed.
        leader = await self._trackers.leader()
        self._trackers.kill(leader)
        await self._until_all_operations_complete()
        self._trackers.nodes[leader].start()
        await self._trackers.until_ready(leader, STUCK_SECONDS)  # It must replay the attacker's commands.

    async def _recover(self) -> None:
        """Check that all attacks hit their targets again after the failover."""
        before = self._read_tallies()
        await self._until_attacks("hit again", lambda name, tally: tally.hits > before[name].hits)

    async def _evict(self) -> None:
        """Revoke the leaked key and remove the hostile member, and check that both lose access."""
        users, (key_credentials, member_credentials) = self._users, self._stolen
        assert not any(tally.denied for tally in self._read_tallies().values()), self._read_tallies()
        await users.assert_served(key_credentials)
        await users.assert_served(member_credentials)
        start = time.monotonic()
        await asyncio.to_thread(users.ana.keys.revoke, GROUP, "leaked")
        await users.until_denied(key_credentials)
        users.record("revoke the leaked key", start)
        start = time.monotonic()
        await asyncio.to_thread(users.ana.members.remove, GROUP, "mal")
        await users.until_denied(member_credentials)
        users.record("kick the member", start)
        stopped = {attack.__name__ for attack in ATTACKS if attack.needs_permission}
        await self._until_attacks("are denied", lambda name, tally: name not in stopped or tally.denied > 0)
        await self._until_all_operations_complete()

    async def _until_all_operations_complete(self) -> None:
        """Wait until each kind of honest operation has started and completed once more."""
        now, samples = time.monotonic(), self._users.samples
        known = len(samples)

        def have_completed() -> bool:
            return {sample.operation for sample in samples[known:] if sample.start > now} >= set(OPERATIONS)

        await until(have_completed, STUCK_SECONDS, "the honest operations complete")

    # --- the attacker -----------------------------------------------------------------------------------

    def _read_tallies(self) -> dict[str, AttackStats]:
        assert self._attacker is not None
        output = self._attacker.output()[-10_000:]
        assert self._attacker.is_alive, f"the attacker has exited:\n{output}"
        if reports := re.findall(r"^\{.*\}\n", output, re.MULTILINE):
            self._tallies = msgspec.json.decode(reports[-1], type=dict[str, AttackStats])
        return self._tallies

    async def _until_attacks(self, what: str, condition: Callable[[str, AttackStats], bool]) -> None:
        deadline = time.monotonic() + STUCK_SECONDS
        while missing := {
            name: tally for name, tally in self._read_tallies().items() if not condition(name, tally)
        }:
            assert time.monotonic() < deadline, f"not all attacks {what}: {missing}"
            await asyncio.sleep(0.1)

    def stop_attacker(self) -> None:
        if self._attacker is not None:
            self._attacker.kill()

    # --- checks -----------------------------------------------------------------------------------------

    async def _check_manifests(self) -> None:
        """Check that the server rejected both kinds of hostile manifest, and kept its home within the quota."""

        async def has_skipped_both() -> bool:
            (report,) = await asyncio.to_thread(self._users.server.sync.list)
            prefixes = {skipped.name.partition("-")[0] for skipped in report.skipped}
            return prefixes >= {ExpandingManifests.prefix, IncompressibleManifests.prefix}

        await until(has_skipped_both, STUCK_SECONDS, "the server skips the hostile shares")
        manifests = list((self._users.daemons["server"].home / "manifests").iterdir())
        assert sum(path.stat().st_size for path in manifests) < SERVER_QUOTA_BYTES

    async def _check_processes(self) -> None:
        """Check that all processes are alive and that no rule raised an exception. Also record resource usage."""
        for name, program in (self._trackers.nodes | self._users.daemons).items():
            process = program.process
            assert process is not None and process.is_alive, f"{name} has exited; see {program.log}"
            self._usage[f"{name} {process.pid}"] = {
                "process": name,
                "pid": process.pid,
                "peak_rss_mb": round(process.peak_bytes() / 1e6),
                "cpu_seconds": round(process.cpu_seconds(), 1),
            }
        for node_id in self._trackers.nodes:
            families = text_string_to_metric_families(
                await self._trackers.client(node_id, operator=True).metrics()
            )
            values = {sample.name: sample.value for family in families for sample in family.samples}
            assert values["trimaran_apply_errors_total"] == 0, f"a rule raised an exception on {node_id}"

    async def _check_agreement(self) -> None:
        """Check that the trackers converge. This polls, because leases may expire between two snapshots."""

        async def download(node_id: str) -> dict[str, Any]:
            path = self._folder / f"{node_id}.snapshot"
            with path.open("wb") as file:
                await self._trackers.client(node_id, operator=True).download_snapshot(file)
            snapshot = SnapshotFile(path)
            assert snapshot.description.node == node_id
            return _tables(snapshot)

        async def have_equal_tables() -> bool:
            first, *others = await asyncio.gather(*map(download, self._trackers.nodes))
            return all(other == first for other in others)

        self._users.close()
        await until(have_equal_tables, STUCK_SECONDS, "the trackers have equal states")

    # --- the report -------------------------------------------------------------------------------------

    def print_report(self) -> None:
        """Print what was measured so far, which also helps to explain a failed run."""
        attacks = [{"attack": name, **msgspec.structs.asdict(tally)} for name, tally in self._tallies.items()]
        print(results.table([*self._latencies(), *self._usage.values(), *attacks]), flush=True)

    def _phase_of(self, sample: Sample) -> str:
        """An operation belongs to the failover if it overlaps it, and otherwise to the phase in which it ended."""
        start, end = self._phases.get("failover", (math.inf, math.inf))
        if sample.start < end and sample.end > start:
            return "failover"
        return [name for name, (start, _) in self._phases.items() if start <= sample.end][-1]

    def _latencies(self) -> list[dict[str, Any]]:
        rows = []
        for phase in self._phases:
            samples = [sample for sample in self._users.samples if self._phase_of(sample) == phase]
            for operation in sorted({sample.operation for sample in samples}):
                seconds = sorted(
                    sample.end - sample.start for sample in samples if sample.operation == operation
                )
                row = {"phase": phase, "operation": operation, "count": len(seconds)}
                for column, quantile in (("p50_ms", 0.5), ("p99_ms", 0.99), ("max_ms", 1)):
                    row[column] = round(1000 * seconds[math.ceil(quantile * len(seconds)) - 1])
                rows.append(row)
        return rows


def _tables(snapshot: SnapshotFile) -> dict[str, Any]:
    """Return the rows of each table, except the operators' audit log, which records each snapshot download."""
    machine = StateMachine()
    loader = machine.loader()
    for part in snapshot.state():
        loader.feed(part)
    loader.finish()
    names = set(TABLES) - {"operator_actions"}
    return {name: dict(getattr(machine.state, name).items()) for name in names}


async def run(folder: Path, size: Size) -> None:
    """Run all phases with homes and logs in `folder`. Print the report, and raise if a check fails."""
    async with AsyncExitStack() as stack:
        trackers = Trackers(folder / "trackers")
        stack.push_async_callback(trackers.close)
        users = HonestUsers(folder, trackers, await stack.enter_async_context(aiohttp.ClientSession()))
        stack.callback(users.close)
        scenario = Scenario(folder, size, trackers, users)
        stack.callback(scenario.stop_attacker)
        stack.callback(scenario.print_report)
        await scenario.run()
