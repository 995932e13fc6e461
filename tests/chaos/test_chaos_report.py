"""The page that a chaos run leaves behind."""

from __future__ import annotations

from pathlib import Path

from chaos_tests.checkers.verdict import held, violated
from chaos_tests.history import Fault, History, Recorder, Sample
from chaos_tests.report import draw_timeline, write_report

SECOND = 10**9


def test_a_run_that_aborted_at_once_lists_its_violation_first(tmp_path: Path) -> None:
    verdicts = [held("one leader per term", 0), violated("the run completed", 1, "<no leader>", 0)]
    page = write_report(tmp_path, History(seed=7), verdicts, {"replay": "--seed 7"}).read_text()
    assert "<h1>Failed" in page
    assert "1 of 2 checks held" in page
    assert page.index("&lt;no leader&gt;") < page.index("one leader per term") < page.index("--seed 7")
    assert (tmp_path / "timeline.png").read_bytes().startswith(b"\x89PNG")


def test_the_timeline_shows_faults_leaders_and_unfinished_requests() -> None:
    recorder = Recorder(None, seed=7)
    recorder.call("ana", "publish", "file:crew:plan", "n1", None, deadline_seconds=2)
    recorder.add(Fault(kind="kill the leader", target="n1", begin_ns=SECOND, end_ns=4 * SECOND))
    recorder.add(Sample(at_ns=2 * SECOND, node="n2", role="leader", term=2, leader="n2"))
    recorder.history.end_ns = 5 * SECOND
    faults, leaders, latency = draw_timeline(recorder.history, [], "A run").axes
    assert [(bar.get_x(), bar.get_width()) for bar in faults.patches] == [(1, 3)]
    assert [point for line in leaders.lines for point in zip(*line.get_data(), strict=True)] == [(2, "n2")]
    assert [milliseconds for line in latency.lines for milliseconds in line.get_ydata()] == [2000]
