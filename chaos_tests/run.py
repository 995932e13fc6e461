"""Run the whole system under injected faults, and check the recorded history, in the style of Jepsen.

    python -m chaos_tests.run smoke|nightly|long [--seed N] [--seconds N] [--nodes N] [--out DIR]
    python -m chaos_tests.run namespaces [--seed N]
    python -m chaos_tests.run canary [--seed N]

The exit code is 0 if every check held, and 1 if any was violated or inconclusive.

`namespaces` needs root, and drops packets with nftables. `canary` tests the checkers themselves: it disables
several Raft corrections, and exits with 0 only if a checker reports a violation.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from chaos_tests import machine_load, shutdown
from chaos_tests.checkers import (
    agreement,
    availability,
    linearizability,
    product,
    revisions,
    tracker_health,
    watches,
)
from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.faults import fault, peer_faults, tracker_faults
from chaos_tests.faults.schedule import Schedule
from chaos_tests.history import History, Recorder
from chaos_tests.peers.swarm import CORRUPTION_FAULT, Swarm
from chaos_tests.profiles import (
    CANARY,
    CANARY_OFF,
    IDEMPOTENCY_CACHE_SIZE,
    NAMESPACES,
    NIGHTLY,
    SMOKE,
    Profile,
)
from chaos_tests.report import write_report
from chaos_tests.trackers import packet_loss
from chaos_tests.trackers.api_client import Api
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from chaos_tests.workload import users
from chaos_tests.workload.users import Workload
from testkit.network_namespaces import Unavailable
from testkit.peers.processes import PASSWORD

MODELS: dict[str, tuple[linearizability.State, linearizability.Step]] = {
    "file": (linearizability.ABSENT, linearizability.file_model),
    "tag": (linearizability.NO_TAG, linearizability.tag_model),
    "membership": ("none", linearizability.membership_model),
}
ABSENT = {kind: initial for kind, (initial, _) in MODELS.items()}
WATCH_DRAIN_SECONDS = 3.0
LEASE_SECONDS = 30.0
# Covers the renewal interval, a new leader restarting its lease timers, and a pause.
LEASE_SLACK_SECONDS = 25.0


async def run(
    profile: Profile,
    seed: int,
    out: Path,
    corrections_off: str = "",
    make_cluster: Callable[..., TrackerCluster] = TrackerCluster,
) -> tuple[History, list[Verdict], list[str]]:
    """Run the cluster, users and peers under faults, and check the history.

    Returns the history, the verdicts, and descriptions of the faults that are unavailable on this machine.
    """
    out.mkdir(parents=True, exist_ok=True)
    recorder = Recorder(out / "history.jsonl", seed)
    cluster = make_cluster(
        Path(tempfile.mkdtemp(prefix="trimaran-chaos-")),
        recorder,
        profile.nodes,
        seed,
        corrections_off=corrections_off,
        raft_settings=profile.raft_settings,
        idempotency_cache_size=IDEMPOTENCY_CACHE_SIZE if profile.raft_settings else 0,
    )
    swarm: Swarm | None = None
    workload: Workload | None = None
    tasks: list[asyncio.Task[object]] = []
    clients: list[asyncio.Task[None]] = []
    stop_reading = asyncio.Event()
    reader: Api | None = None
    errors: list[Exception] = []
    is_complete = False
    try:
        await cluster.set_up()
        workload = Workload(recorder, cluster.api, cluster.node_ids, seed)
        await workload.set_up(profile.groups, profile.users_per_group)
        if profile.peers:
            swarm = Swarm(
                cluster.folder / "peers", recorder, cluster.urls, cluster.ca, seed, profile.upload_rate
            )
            await swarm.set_up(
                profile.peers,
                profile.files,
                profile.file_bytes,
                with_faulty_peers=bool(profile.raft_settings),
            )
            reader = cluster.api()
            await reader.login(cluster.node_ids[0], "swarm-0", PASSWORD)
            tasks.append(asyncio.create_task(swarm.observe(reader, cluster.node_ids, stop_reading)))
        for number, group in enumerate(workload.groups):
            for index, user in enumerate(workload.users_by_group[group]):
                client_seed, pause = seed * 1000 + number * 10 + index, profile.client_pause_seconds
                clients.append(asyncio.create_task(workload.run_client(group, user, client_seed, pause)))
            for watcher in range(2):
                tasks.append(asyncio.create_task(workload.watch(group, watcher)))
        print(f"set up in {recorder.now_ns() / 1e9:.1f} s; faults for {profile.seconds:.0f} s", flush=True)
        tasks.append(asyncio.create_task(machine_load.sample_load(recorder)))
        begin = recorder.now_ns()
        downloads = await _under_faults(profile, seed, cluster, swarm, recorder)
        cluster.heal()
        await asyncio.gather(*(cluster.start(node) for node in cluster.node_ids))
        recorder.history.healed_ns = recorder.now_ns()
        await asyncio.sleep(3.0)  # Let the clients run briefly on the healed cluster.
        await _stop_clients(workload, clients)
        await _settle(cluster, recorder, downloads)
        if swarm:
            swarm.record_corruption_fault(begin)
        is_complete = True
    # An aborted run still gets its partial history checked.
    except Exception as error:
        traceback.print_exc()
        errors.append(error)
        if workload and clients:
            cluster.heal()
            await _stop_clients(workload, clients)
    finally:
        stop_reading.set()
        if workload:
            workload.stopping.set()
            workload.stop_watching.set()
        await asyncio.sleep(0.5)
        errors += await shutdown.end([*tasks, *clients])
        if swarm:
            await swarm.tear_down()
        if workload:
            await workload.close()
        if reader:
            await reader.close()
        errors += await cluster.tear_down()
        history = recorder.close()
        if not is_complete:
            _save_artifacts(cluster, out)
        if sys.exc_info()[0] is not None:
            _clean(cluster, swarm)
    verdicts = [_check_completed(history, errors)]
    verdicts += check(
        history, profile, set(cluster.node_ids), _required_fault_kinds(profile, cluster, swarm, history)
    )
    verdicts.append(product.check_logs(cluster.folder))
    if any(verdict.result != "held" for verdict in verdicts):
        _save_artifacts(cluster, out)
    _clean(cluster, swarm)
    return history, verdicts, unavailable_faults(profile, cluster, swarm)


async def _stop_clients(workload: Workload, clients: list[asyncio.Task[None]]) -> None:
    """Stop the clients, and let the watchers receive the last writes, which would otherwise appear lost."""
    workload.stopping.set()
    await asyncio.wait(clients, timeout=2 * users.OPERATION_SECONDS + 1)
    await asyncio.sleep(WATCH_DRAIN_SECONDS)


def _save_artifacts(cluster: TrackerCluster, out: Path) -> None:
    """Copy logs and data folders next to the history."""
    cluster.save_logs(out)
    cluster.save_data_directories(out / "data")


def _clean(cluster: TrackerCluster, swarm: Swarm | None) -> None:
    cluster.small_disks.unmount()
    if swarm:
        swarm.small_disks.unmount()
    shutil.rmtree(cluster.folder, ignore_errors=True)


def _check_completed(history: History, errors: list[Exception]) -> Verdict:
    """Check that the harness itself raised no exception."""
    name = "the run completed"
    if errors:
        return violated(
            name,
            len(errors),
            "; ".join(f"{type(error).__name__}: {error}" for error in errors),
            history.end_ns,
        )
    return held(name, 1)


def _required_fault_kinds(
    profile: Profile, cluster: TrackerCluster, swarm: Swarm | None, history: History
) -> set[str]:
    """Return the kinds of fault that must have had an effect."""
    if not profile.is_full_length:
        return {injected.kind for injected in history.faults}
    kinds = {name for name in profile.kinds if tracker_faults.KINDS[name].needs(cluster) is None}
    if swarm:
        kinds |= {*peer_faults.usable(swarm, profile.peer_kinds), CORRUPTION_FAULT}
    return kinds


def unavailable_faults(profile: Profile, cluster: TrackerCluster, swarm: Swarm | None) -> list[str]:
    """Describe the faults that this machine or this type of cluster cannot provide, with the reasons."""
    needs = []
    for name in profile.kinds:
        reason = tracker_faults.KINDS[name].needs(cluster)
        if reason:
            needs.append(f"{name}: {reason}")
    of_peers = [f"a peer's {swarm.small_disks.missing}"] if swarm and swarm.small_disks.missing else []
    return sorted({*needs, *cluster.missing, *of_peers})


async def _under_faults(
    profile: Profile, seed: int, cluster: TrackerCluster, swarm: Swarm | None, recorder: Recorder
) -> list[asyncio.Task[object]]:
    """Inject tracker and peer faults until the profile's time is up. Return the download tasks."""
    rng = random.Random(seed)
    until = recorder.now_ns() + int(profile.seconds * 1e9)
    downloads: list[asyncio.Task[object]] = []
    peer_fault_task: asyncio.Task[None] | None = None
    if swarm:
        cluster.is_download_running = swarm.has_running_download
        kinds = peer_faults.usable(swarm, profile.peer_kinds)
        peer_fault_task = asyncio.create_task(
            peer_faults.inject_faults(swarm, kinds, until, cluster.peer_fault_lock)
        )
        # Short runs do one round of downloads, and long runs repeat them.
        rounds_until = until if profile.raft_settings else 0
        downloads.append(asyncio.create_task(swarm.rounds(profile.file_bytes, rounds_until)))
    usable = [name for name in profile.kinds if tracker_faults.KINDS[name].needs(cluster) is None]
    repeatable = [name for name in usable if name != tracker_faults.UPGRADE]
    schedule = Schedule(repeatable, seed, profile.fault_pause_seconds)
    while repeatable and recorder.now_ns() <= until:
        pause, name = schedule.next()
        await asyncio.sleep(pause)
        if peer_fault_task and peer_fault_task.done():
            peer_fault_task.result()  # Fail early if the peer fault loop has crashed.
        for ended in await cluster.restart_exited():
            print(f"{recorder.now_ns() / 1e9:7.1f} s  {ended.violation}", flush=True)
        schedule.done(name, await _inject(cluster, name, rng))
    if tracker_faults.UPGRADE in usable:
        await _inject(cluster, tracker_faults.UPGRADE, rng)
    if peer_fault_task:
        await asyncio.wait_for(peer_fault_task, 600)  # Let the last peer fault finish and heal.
    return downloads


async def _inject(cluster: TrackerCluster, name: str, rng: random.Random) -> bool:
    """Inject one tracker fault, and return whether it had an effect."""
    print(f"{cluster.recorder.now_ns() / 1e9:7.1f} s  {name}", flush=True)
    done = await fault.run(cluster, tracker_faults.KINDS[name], rng)
    print(f"           {done.target} {done.detail}{'' if done.had_effect else '  (no effect)'}", flush=True)
    return done.had_effect


async def _settle(cluster: TrackerCluster, recorder: Recorder, downloads: list[asyncio.Task[object]]) -> None:
    """Wait until the trackers have converged and the downloads have finished."""
    nodes = set(cluster.node_ids)
    until = time.monotonic() + 20
    while time.monotonic() < until:
        if agreement.check_liveness(recorder.history, nodes).result == "held":
            break
        await asyncio.sleep(0.2)
    if downloads:
        await asyncio.wait(downloads, timeout=240)
        for task in downloads:
            if task.done():
                task.result()


def check(history: History, profile: Profile, nodes: set[str], kinds: set[str]) -> list[Verdict]:
    """Apply every checker to the history."""
    log, verdicts = revisions.log_of(history)
    operations = history.operations
    verdicts += [
        revisions.check_order(operations),
        revisions.check_request_ids(operations),
        revisions.check_applied_once(operations, log),
        revisions.check_acknowledged(operations, log, users.trace, history.watched),
        revisions.check_reads(operations, log, users.fold, ABSENT, users.path_of, history.watched),
        agreement.check_leaders(history.samples),
        agreement.check_digests(history.samples),
        agreement.check_liveness(history, nodes),
        product.check_removals(operations),
        product.check_leases(history.presences, history.lives, LEASE_SECONDS + LEASE_SLACK_SECONDS, 5.0),
        product.check_transfers(history.transfers),
        product.check_deadlines(operations, history.loads),
        availability.check_minority_outage(history, tracker_faults.MINORITY_OUTAGE),
        availability.check_majority_outage(
            history,
            tracker_faults.MAJORITY_OUTAGE,
            profile.peer_kinds,
            must_see_downloads=profile.is_full_length,
        ),
        tracker_health.check_ready_majority(history, nodes),
        product.check_nodes(history.faults),
    ]
    verdicts += watches.check(history.watched, log)
    verdicts += linearizability.check_keys(
        [operation for operation in operations if operation.name != "access"],
        MODELS,
        profile.linearizability_seconds,
    )
    verdicts.append(product.check_run_validity(history, profile.operations_per_second_min, kinds))
    return verdicts


def summarize(history: History, verdicts: list[Verdict]) -> dict[str, str]:
    """Return the rows of the report that a run prints."""
    ends = Counter(operation.end for operation in history.operations)
    kinds = Counter(injected.kind for injected in history.faults if injected.had_effect)
    completed = [transfer for transfer in history.transfers if transfer.got_sha256]
    return {
        "seed": str(history.seed),
        "seconds": f"{history.end_ns / 1e9:.0f}",
        "operations": f"{len(history.operations):,} ({', '.join(f'{n:,} {end}' for end, n in sorted(ends.items()))})",
        "watch messages": f"{len(history.watched):,}",
        "effective faults": ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items())) or "none",
        "downloads": f"{len(completed)} of {len(history.transfers)}, {sum(transfer.size_bytes for transfer in completed):,} bytes",
        "machine": machine_load.describe_load(history),
        "CPU time": machine_load.describe_cpu_usage(),
        "violations": str(sum(verdict.result == "violated" for verdict in verdicts)),
        "inconclusive": str(sum(verdict.result == "unknown" for verdict in verdicts)),
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.run", description=__doc__.splitlines()[0])
    parser.add_argument("profile", choices=["smoke", "nightly", "long", "canary", "namespaces"])
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--seconds", type=float)
    parser.add_argument("--nodes", type=int)
    parser.add_argument(
        "--fault",
        action="append",
        choices=tracker_faults.KINDS,
        metavar="NAME",
        help="inject only these tracker faults",
    )
    parser.add_argument("--out", type=Path, default=Path("chaos-report"))
    options = parser.parse_args()
    shutdown.prepare()
    seed = options.seed if options.seed is not None else int(time.time())
    profile = {"smoke": SMOKE, "canary": CANARY, "namespaces": NAMESPACES}.get(options.profile, NIGHTLY)
    canary = options.profile == "canary"
    changes = {"seconds": options.seconds, "nodes": options.nodes, "kinds": tuple(options.fault or ())}
    profile = replace(profile, **{name: value for name, value in changes.items() if value})
    out = options.out / f"{options.profile}-{seed}"
    replay = f"python -m chaos_tests.run {options.profile} --seed {seed} --seconds {profile.seconds:.0f} --nodes {profile.nodes}"
    replay += "".join(f" --fault {name!r}" for name in options.fault or ())
    if options.profile == "namespaces":
        try:
            with packet_loss.Network([f"n{i + 1}" for i in range(profile.nodes)]) as network:
                network.enter()
                make_cluster = partial(packet_loss.NamespaceCluster, network)
                history, verdicts, missing = shutdown.run(run(profile, seed, out, make_cluster=make_cluster))
        except Unavailable as reason:
            print(f"SKIPPED: {reason}")
            return 0
    else:
        history, verdicts, missing = shutdown.run(run(profile, seed, out, CANARY_OFF if canary else ""))
    summary = summarize(history, verdicts) | {"unavailable": "; ".join(missing) or "nothing"}
    for name, value in summary.items():
        print(f"{name:>16}: {value}")
    bad = [verdict for verdict in verdicts if verdict.result != "held"]
    for verdict in bad:
        print(f"{verdict.result.upper()}: {verdict.name}: {verdict.message}", file=sys.stderr)
        for operation in history.operations:
            if operation.id in verdict.operations[-5:]:
                print(f"    {operation}", file=sys.stderr)
    print(f"history: {out / 'history.jsonl'}")
    print(f"report: {write_report(out, history, verdicts, summary | {'replay': replay})}")
    if bad:
        print(f"replay: {replay}", file=sys.stderr)
    if canary:
        caught = any(verdict.result == "violated" for verdict in bad)
        print(
            "the checkers detected the injected bugs"
            if caught
            else "FAILED: the checkers missed the injected bugs"
        )
        return 0 if caught else 1
    return 1 if bad else 0


if __name__ == "__main__":
    raise SystemExit(main())
