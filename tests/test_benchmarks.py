"""Each benchmark runs to its end at a tiny size. No time is judged."""

from __future__ import annotations

import shutil
import signal
import sys
from pathlib import Path

import pytest

from benchmarks import report, results
from benchmarks.scenarios import Measurement, row_of
from benchmarks.swarm import SCENARIOS, Scenario
from testkit.processes import Process, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
# These differ from the other scenarios only in numbers, so the contender that starts fastest is enough.
VARIANTS = ("one-to-eight", "one-to-eight-limited", "flash-crowd", "near")


def output_of(folder: Path, command: str) -> str:
    """Run a benchmark, which must succeed. Skips the test if the benchmark skipped something."""
    benchmark = Process([sys.executable, "-m", *command.split()], folder / "log")
    try:
        wait_until(lambda: not benchmark.is_alive, 800, command)
    finally:
        exit_code = benchmark.stop(30, signal.SIGINT)  # lets it end the programs that it started
    assert exit_code == 0, benchmark.output()
    if skipped := [line for line in benchmark.output().splitlines() if ": skipped: " in line]:
        pytest.skip("; ".join(skipped))
    return benchmark.output()


@pytest.mark.long
def test_every_goal_gets_a_verdict(tmp_path: Path) -> None:
    output = output_of(tmp_path, "benchmarks.goals --scale 0.001 --rounds 1 --keep=")
    assert output.count("'verdict'") == 12
    for figure in ("`share`", "'rsync'", "'scp'", "'libtorrent'", "'Syncthing'"):
        assert figure in output


def test_the_report_shows_the_latest_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(results, "FOLDER", tmp_path)
    old = results.keep("goals-folder", [row_of("folder", Measurement("seconds", 99, 7.7))])
    old.rename(tmp_path / "2000-01-01-goals-folder.json")
    results.keep("goals-folder", [row_of("folder", Measurement("seconds", 5.5, 7.7, others={"rsync": 7.7}))])
    results.keep("goals-million-files", [row_of("million-files", Measurement("CPU seconds", None, 3))])
    page = tmp_path / "benchmarks.md"
    page.write_text(
        "Before\n<!-- summary --><!-- /summary --><!-- goals -->\nstale\n<!-- /goals -->\nAfter\n"
    )
    (tmp_path / "pictures").mkdir()

    report.update_summary(page)
    report.update(page, "goals")

    text = page.read_text()
    assert text.count("5.5") == 1
    assert "| 10,000 files, 1 GB | **5.5**" in text
    assert "| CPU seconds | refused |  |" in text
    assert "| not measured |" in text
    assert text.startswith("Before\n") and text.endswith("After\n") and "stale" not in text
    assert ">rsync<" in (tmp_path / report.PICTURE).read_text()


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_a_scenario_gives_a_row_for_each_contender(scenario: Scenario, tmp_path: Path) -> None:
    only = "libtorrent" if scenario.name in VARIANTS else ""
    output = output_of(
        tmp_path,
        f"benchmarks.swarm --only {scenario.name} --contenders={only} --rounds 1 --scale 0.01 --keep=",
    )
    assert output.count("'last_seconds'") == (1 if only else len(scenario.contenders))


@pytest.mark.long
def test_commands_are_timed(tmp_path: Path) -> None:
    assert output_of(tmp_path, "benchmarks.commands --rounds 1").count("times") == 5


@pytest.mark.long
def test_a_column_and_a_whole_file_are_read(tmp_path: Path) -> None:
    output = output_of(tmp_path, "benchmarks.reading --only column,cat --scale 0.02 --rounds 1 --keep=")
    assert output.count("'verdict'") == 3


@pytest.mark.long
def test_a_new_version_is_measured_by_every_route(tmp_path: Path) -> None:
    output = output_of(tmp_path, "benchmarks.versions --only database,table --scale 0.02 --keep=")
    assert output.count("'rsync -z'") == 6


@pytest.mark.long
def test_small_operations_are_surveyed(tmp_path: Path) -> None:
    assert output_of(tmp_path, "benchmarks.survey --scale 0.02 --rounds 1 --keep=").count("'verdict'") == 22


@pytest.mark.long
def test_a_mount_is_timed_beside_sshfs(tmp_path: Path) -> None:
    assert output_of(tmp_path, "benchmarks.mounts --scale 0.005 --rounds 1 --keep=").count("'verdict'") == 6


@pytest.mark.long
def test_a_fleet_loads_a_model(tmp_path: Path) -> None:
    assert output_of(tmp_path, "benchmarks.models --scale 0.01 --rounds 1 --keep=").count("'verdict'") == 4


@pytest.mark.long
def test_two_way_sync_is_measured_beside_syncthing(tmp_path: Path) -> None:
    output = output_of(tmp_path, "benchmarks.two_way --scale 0.01 --rounds 1 --keep=")
    assert output.count("'verdict'") == 7


@pytest.mark.long
def test_the_cost_on_a_laptop_is_measured_beside_syncthing(tmp_path: Path) -> None:
    assert output_of(tmp_path, "benchmarks.laptop --scale 0.02 --rounds 1 --keep=").count("'verdict'") == 4


@pytest.mark.long
def test_trackers_in_homes_are_measured(tmp_path: Path) -> None:
    assert output_of(tmp_path, "benchmarks.travel --scale 0.02 --rounds 1 --keep=").count("'verdict'") == 7


@pytest.mark.long
def test_the_same_peers_download_again(tmp_path: Path) -> None:
    assert "median" in output_of(tmp_path, "benchmarks.rounds --mib 1 --leechers 1 --rounds 2")


@pytest.mark.long
@pytest.mark.skipif(shutil.which("wrk") is None, reason="wrk is not installed")
def test_trackers_are_measured_beside_etcd(tmp_path: Path) -> None:
    output = output_of(
        tmp_path, "benchmarks.consensus --rounds 1 --seconds 1 --clients 2 --trials 1 --no-keep"
    )
    for figure in (
        "writes_per_second",
        "no_write_seconds",
        "'lost_writes': 0",
    ):
        assert figure in output


@pytest.mark.long
def test_a_small_fleet_meets_the_goals_that_are_counts(tmp_path: Path) -> None:
    """If each peer heard of each other one, 26 of them would pass the limit of events."""
    output = output_of(
        tmp_path, "benchmarks.fleet --peers 26 --faults-at 26 --files 0 --rest-seconds 0.5 --no-keep"
    )
    for figure in ("'events_max'", "'lost_facts': 0", "'done': 26"):
        assert figure in output


@pytest.mark.long
def test_a_peer_with_many_files_wakes_up(tmp_path: Path) -> None:
    assert "'files': 500" in output_of(tmp_path, "benchmarks.fleet --peers= --files 500 --no-keep")
