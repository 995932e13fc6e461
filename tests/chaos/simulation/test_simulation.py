"""The simulation passes in every scenario, fails without any one correction, and is deterministic."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import chaos_tests
from chaos_tests.simulation import scenarios
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.corrections import WITHOUT, Corrections
from chaos_tests.simulation.network import IN_FLIGHT_MAX
from chaos_tests.simulation.result import Result, ViolationError
from chaos_tests.simulation.run import kind_of, run, run_many, summarise
from cluster.raft.messages import Ack

SECONDS = 8.0
STALL, FROZEN = "stall-give_way", "status-leader_judges"

# For each correction, a seed that is known to fail without it. The other seeds are tried as a fallback.
KNOWN_FAILING_SEEDS = {
    "2-keep_suffix_after_snapshot": 0,
    "5-truncate_only_conflicts": 5,
    "6-compact_behind_snapshot_only": 1,
    "8-acks_carry_term": 24,
    "15-deadlines": 0,
    "16-stable_repair_hint": 28,
    "19-disk_full_survived": 2,
    "21-apply_before_answer": 0,
    "22-membership_from_log": 3,
    "22-one_change_at_a_time": 3,
    "22-removed_is_told": 3,
    "1-snapshot_never_commits": 479,
    "3-compaction_is_one_step": 126,
    "4-wait_for_sync": 70,
    "10-torn_tail_is_dropped": 2,
    "11-vote_is_durable": 15,
    "12-rejections_are_values": 0,
    "13-read_barrier": 0,
    "14-requests_are_remembered": 0,
    "20-pre_vote": 8,
    "22-learner_first": 2,
    "23-keep_tail": 9,
    "restore-does_not_vote": 7,
    "restore-old_copy_is_barred": 427,
    "restore-conflict_stops": 13,
}

# Each of these must occur in at least one of the sixty seeds, to show that the fault is still effective.
REQUIRED_FAULTS = (
    "bytes_torn",
    "caller_gone",
    "connection_cut",
    "connection_reset",
    "cut_one_way",
    "disk_crawling",
    "disk_frozen",
    "disk_full",
    "cut_at_handover",
    "ended_while_receiving",
    "ended_at_append",
    "ended_at_sync",
    "ended_at_synced",
    "ended_by_failed_sync",
    "folder_vanished",
    "moved",
    "rejoined",
    "restored",
    "suspended",
    "timers_mixed",
    "killed",
    "message_after_reconnect",
    "message_dropped_silently",
    "message_late",
    "message_lost",
    "message_retransmitted",
    "message_stalled",
    "names_unsynced",
    "operator_add",
    "operator_remove",
    "part_rotted",
    "paused",
    "power_lost",
    "power_lost_after_vote",
    "power_lost_everywhere",
    "refused_to_start",
    "removed_node_told",
    "rot",
    "slow_disk",
    "transfer_done",
    "unknown",
)


@pytest.mark.parametrize("seed", range(len(scenarios.KINDS)), ids=kind_of)
@pytest.mark.ci_cases("disk", "members", "isolation", "backups")
def test_each_scenario_passes(seed: int) -> None:
    result = run(seed, SECONDS)
    assert not result.violations, f"--seed {seed} --seconds {SECONDS:g}"
    assert result.fault_counts


@pytest.mark.timeout(400)
@pytest.mark.long
def test_sixty_seeds_pass_and_every_fault_occurs() -> None:
    failed, fault_counts, acknowledged = [], dict.fromkeys(REQUIRED_FAULTS, 0), 0
    for result in run_many(range(60), SECONDS):
        acknowledged += result.acknowledged
        for kind in REQUIRED_FAULTS:
            fault_counts[kind] += result.fault_counts[kind]
        if result.violations:
            failed.append(f"--seed {result.seed} --seconds {SECONDS:g}: {result.violations[0]}")
    assert not failed, "\n".join(failed)
    assert acknowledged > 5_000
    assert [kind for kind, count in fault_counts.items() if not count] == []


@pytest.mark.parametrize("name", sorted(WITHOUT.keys() - {STALL, FROZEN}))
@pytest.mark.slow
@pytest.mark.ci_cases(
    "1-snapshot_never_commits",
    "22-membership_from_log",
    "22-one_change_at_a_time",
    "22-removed_is_told",
    "4-wait_for_sync",
    "6-compact_behind_snapshot_only",
    "restore-does_not_vote",
    "restore-conflict_stops",
)
def test_run_fails_without_one_correction(name: str) -> None:
    first = KNOWN_FAILING_SEEDS[name]
    seeds = [first, *(seed for seed in range(60) if kind_of(seed) == kind_of(first)), *range(60)]
    assert any(run(seed, 12.0, WITHOUT[name]).violations for seed in seeds), f"no seed fails without {name}"


def test_the_health_check_fails_unless_a_node_with_a_stalled_disk_gives_way() -> None:
    seed = scenarios.KINDS.index("stall")
    result = run(seed, 60.0)
    assert not result.violations and result.fault_counts["all_disks_slow"]
    (violation,) = run(seed, 60.0, WITHOUT[STALL]).violations
    assert violation.startswith("a ready node does not help to commit")


@pytest.mark.long
def test_the_health_check_fails_if_a_frozen_node_counts_as_ready() -> None:
    result = run(426, 60.0)
    assert not result.violations and result.fault_counts["frozen"]
    (violation,) = run(426, 60.0, WITHOUT[FROZEN]).violations
    assert violation.startswith("a ready node does not help to commit")


def test_the_old_copy_of_a_moved_home_wakes_without_harm() -> None:
    result = run(KNOWN_FAILING_SEEDS["restore-old_copy_is_barred"], 12.0)
    assert not result.violations and result.fault_counts["old_copy_woke"]


def test_summary_reports_totals_faults_and_replay_command() -> None:
    well = Result(7, "storm", 3000.0, 500, 20, 3, fault_counts=Counter(killed=3, rot=1))
    wrong = Result(
        9, "members", 600.0, 41, 2, 1, ["two leaders in one term at 1.000 s: n1 and n2"], Counter(killed=2)
    )
    text = summarise([well, wrong], 12.0, 60.0)
    for part in (
        "seeds 2", "virtual hours 1.00", "writes acknowledged 541", "killed 5, rot 1", "violations 1",
        "seed 9 (members): two leaders in one term", "--seed 9 --seconds 60",
    ):  # fmt: skip
        assert part in text


def test_the_readme_shows_a_known_failing_seed() -> None:
    readme = (Path(chaos_tests.__path__[0]) / "README.md").read_text()
    ((seed, name),) = re.findall(r"--seed (\d+) --seconds \d+ --without ([\w-]+)", readme)
    assert KNOWN_FAILING_SEEDS[name] == int(seed)


@pytest.mark.parametrize("seed", ["3", pytest.param("0", marks=pytest.mark.long)])
def test_run_is_deterministic_for_any_hash_seed(seed: str) -> None:
    digests = set()
    for hash_seed in ("1", "2"):
        command = [sys.executable, "-m", "chaos_tests.simulation", "--seed", seed, "--seconds", "6"]
        environment = dict(os.environ, PYTHONHASHSEED=hash_seed)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        digests.add(done.stdout.splitlines()[0])
    assert len(digests) == 1, digests


def test_unbounded_message_loop_is_reported_as_a_violation() -> None:
    world = World(0, "storm", Corrections(), 3, scenarios.tuning("storm"))
    world.clock.run_until(2.0)
    one, other = sorted(world.network.endpoints)[:2]
    with pytest.raises(ViolationError):
        for _ in range(10 * IN_FLIGHT_MAX):
            assert world.network.send(one, other, Ack(1, 1, False, False, 0.0))
    assert world.result.violations[0].startswith("unbounded message loop")
    world.finish()
