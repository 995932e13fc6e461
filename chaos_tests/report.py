"""Writes the report of a chaos run: one HTML page with a timeline and the verdict of each checker."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from chaos_tests.checkers.verdict import Verdict
from chaos_tests.history import End, History

# The palette of Okabe and Ito, which readers with color blindness can tell apart.
_BLUE, _SKY, _ORANGE, _RED, _GREEN, _GRAY = "#0072b2", "#56b4e9", "#e69f00", "#d55e00", "#009e73", "#cccccc"
_OUTCOMES: Final[dict[End, tuple[str, str]]] = {
    "rejected": ("rejected by a rule", _SKY),
    "ok": ("succeeded", _BLUE),
    "fail": ("failed without effect", _ORANGE),
    "unknown": ("outcome unknown", "black"),
}
_STYLE: Final = """
body { font: 16px/1.4 system-ui, sans-serif; max-width: 70rem; margin: 2rem auto; padding: 0 1rem }
img, table { width: 100%; border-collapse: collapse }
th, td { border-bottom: 1px solid #ddd; padding: 0.3rem 0.6rem; text-align: left; vertical-align: top }
.violated, .unknown { background: #fde3d6; font-weight: bold }
"""


def write_report(
    directory: Path, history: History, verdicts: Sequence[Verdict], summary: Mapping[str, str]
) -> Path:
    """Write `report.html` and `timeline.png` into a directory, and return the path of the page."""
    failed = [verdict for verdict in verdicts if verdict.result != "held"]
    title = f"Chaos run {history.seed}: {len(verdicts) - len(failed)} of {len(verdicts)} checks held"
    draw_timeline(history, failed, title).savefig(directory / "timeline.png", dpi=130)
    checks = (
        _row(verdict.name, [verdict.result, f"{verdict.checked:,}", verdict.message], verdict.result)
        for verdict in sorted(verdicts, key=lambda verdict: verdict.result == "held")
    )
    faults = (
        _row(fault.kind, [f"{fault.begin_ns / 1e9:.1f} s", fault.target, fault.violation or fault.detail])
        for fault in sorted(history.faults, key=lambda fault: fault.begin_ns)
    )
    page = directory / "report.html"
    page.write_text(
        f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>{title}</title>
<style>{_STYLE}</style>
<h1>{"Failed" if failed else "Passed"}</h1>
<img src="timeline.png" alt="A timeline of faults, leaders and request latency">
<h2>Checks</h2>
<table><tr><th>Check<th>Verdict<th>Items examined<th>Details{"".join(checks)}</table>
<h2>Run</h2>
<table>{"".join(_row(name, [value]) for name, value in summary.items())}</table>
<h2>Faults</h2>
<table><tr><th>Fault<th>Start<th>Target<th>Details{"".join(faults)}</table>
""",
        encoding="utf-8",
    )
    return page


def _row(name: str, values: Iterable[str], css_class: str = "") -> str:
    return f'\n<tr class="{css_class}">' + "".join(f"<td>{escape(value)}" for value in (name, *values))


def draw_timeline(history: History, failed: Sequence[Verdict], title: str) -> Figure:
    """Plot faults, leaders and latency over the seconds of a run. A dashed line marks each first violation."""
    kinds = {fault.kind for fault in history.faults}
    heights_inches = [0.4 + 0.18 * len(kinds), 0.9, 2.4]
    figure = Figure(figsize=(11, sum(heights_inches) + 1.6), layout="constrained")
    figure.suptitle(title, fontweight="bold")
    panels = figure.subplots(3, sharex=True, height_ratios=heights_inches)
    for axes, draw in zip(panels, (_draw_faults, _draw_leaders, _draw_latency), strict=True):
        draw(axes, history)
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
        for verdict in failed:
            if verdict.first_bad_ns is not None:
                axes.axvline(verdict.first_bad_ns / 1e9, color=_RED, linestyle="--")
    return figure


def _draw_faults(axes: Axes, history: History) -> None:
    axes.set_title("Faults (gray: no effect was observed)", loc="left")
    for fault in sorted(history.faults, key=lambda fault: fault.kind, reverse=True):
        seconds = (min(fault.end_ns, history.end_ns) - fault.begin_ns) / 1e9
        color = _RED if fault.had_effect else _GRAY
        # The edge keeps an instantaneous fault visible.
        axes.barh(fault.kind, seconds, height=0.6, left=fault.begin_ns / 1e9, color=color, edgecolor=color)


def _draw_leaders(axes: Axes, history: History) -> None:
    axes.set_title("Raft roles (green: leader; gray: follower or candidate; gap: no response)", loc="left")
    axes.margins(y=0.3)
    for node in sorted(
        {sample.node for sample in history.samples if sample.role in ("leader", "follower")}, reverse=True
    ):
        for roles, color in ((("follower", "candidate"), _GRAY), (("leader",), _GREEN)):
            times = [
                sample.at_ns / 1e9
                for sample in history.samples
                if sample.node == node and sample.role in roles
            ]
            axes.plot(times, [node] * len(times), "|", color=color, markersize=10, markeredgewidth=2)


def _draw_latency(axes: Axes, history: History) -> None:
    axes.set_title("Request latency", loc="left")
    axes.set(xlabel="seconds", ylabel="milliseconds", yscale="log")
    axes.yaxis.set_major_formatter("{x:,g}")
    for end, (label, color) in _OUTCOMES.items():
        operations = [operation for operation in history.operations if operation.end == end]
        # A request that never completed is drawn at its deadline.
        ends_ns = [
            operation.end_ns if operation.end_ns <= history.end_ns else operation.deadline_ns
            for operation in operations
        ]
        axes.plot(
            [operation.call_ns / 1e9 for operation in operations],
            [
                (end_ns - operation.call_ns) / 1e6
                for operation, end_ns in zip(operations, ends_ns, strict=True)
            ],
            ".",
            color=color,
            markersize=3,
            label=f"{label} ({len(operations):,})",
        )
    axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=4, frameon=False, markerscale=3, fontsize=8)
