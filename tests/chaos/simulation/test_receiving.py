"""Simulation of followers that crash repeatedly while they receive a snapshot."""

from chaos_tests.simulation.run import kind_of, run

SEEDS = [seed for seed in range(60) if kind_of(seed) == "receiving"]


def test_cluster_converges_after_interrupted_snapshot_transfers() -> None:
    result = run(SEEDS[1], 20.0)
    assert not result.violations
    assert result.fault_counts["ended_while_receiving"] > 5
