"""Writes the latest saved results of the benchmarks in `TITLES` into docs/benchmarks.md, with a chart.

    python -m benchmarks.report

The summary and each benchmark's section replace the text between the comments `<!-- NAME -->` and `<!-- /NAME -->`.
"""

from __future__ import annotations

import html
import json
from pathlib import Path
from typing import Any

from benchmarks import results
from testkit.processes import ROOT

Row = dict[str, Any]

# The title of each scenario, by benchmark.
TITLES = {
    "goals": {
        "folder": "10,000 files, 1 GB",
        "real-files": "20,000 small real files",
        "one-file": "One file of 1 GiB",
        "one-change": "One change among 100,000 files",
        "million-files": "One change among 1,000,000 files",
        "writes": "Tracker writes, 64 clients",
    },
    "two_way": {
        "edit": "One edit among 1,000 files",
        "burst": "1,000 new files",
        "busy-link": "30 MiB in transit at 1 MiB/s",
        "rename": "Renaming a 5 GB directory",
        "idle": "10,000 unchanged files",
    },
    "laptop": {"commands": "`ls` from a terminal, without `start`", "idle": "A home's only tracker, idle"},
    "versions": {
        "database": "SQLite, 0.5 % updated",
        "table": "CSV, 0.5 % deleted and appended",
        "django": "Django 5.1.3 to 5.1.4",
        "scipy": "SciPy 1.14.0 to 1.14.1",
        "pillow": "Pillow 11.1.0 to 11.2.1",
        "large-file": "512 MiB file",
    },
    "survey": {
        "separate-files": "Separate files",
        "reads": "Cold fsspec, 50 ms",
        "large-share": "Large share",
        "fast-link": "Updates on a LAN",
        "history": "History",
        "rename": "A synced rename",
    },
    "mounts": {"far-away": "50 ms away", "sequential": "On a LAN", "memory": "The mount and its daemon"},
    "travel": {
        "bad-network": "800 ms round trips and 5 % loss",
        "lid": "The leader's lid closes",
        "idle": "Idle",
    },
}
DOWNLOADS = ("one-file", "folder", "real-files")  # The scenarios of the summary.
PICTURE = "pictures/benchmarks-downloads.svg"
# The chart's dimensions, in pixels.
WIDTH, BAR_LEFT, BAR_WIDTH_MAX, LINE_HEIGHT = 640, 100, 470, 22


def update_summary(page: Path) -> None:
    """Replace the table of downloads at the top of the page, and its chart."""
    downloads = {
        TITLES["goals"][scenario]: saved["rows"][0]
        for scenario in DOWNLOADS
        if (saved := latest("goals", scenario))
    }
    if not downloads:
        return
    others = list(next(iter(downloads.values()))["others"])
    lines = [f"| Seconds to download | Trimaran | {' | '.join(others)} |", "|---" * (len(others) + 2) + "|"]
    for title, row in downloads.items():
        cells = " | ".join(number(row["others"][name]) for name in others)
        lines.append(f"| {title} | **{number(row['measured'])}** ({row['note']}) | {cells} |")
    (page.parent / PICTURE).write_text(chart(downloads))
    replace_section(page, "summary", [*lines, "", f"![A bar chart of the table above]({PICTURE})"])


def update(page: Path, benchmark: str) -> None:
    """Replace a benchmark's section of the page."""
    lines = ["| Work | Measurement | Trimaran | Others |", "|---|---|---|---|"]
    for scenario, title in TITLES[benchmark].items():
        if (saved := latest(benchmark, scenario)) is None:
            lines.append(f"| {title} | not measured | | |")
        elif scenario not in DOWNLOADS:  # The summary has those.
            lines += [table_row(title, row) for row in saved["rows"]]
    replace_section(page, benchmark, lines)


def latest(benchmark: str, scenario: str) -> dict[str, Any] | None:
    # File names start with the date, so the last one is the latest.
    paths = sorted(results.FOLDER.glob(f"????-??-??-{benchmark}-{scenario}.json"))
    return json.loads(paths[-1].read_text()) if paths else None


def replace_section(page: Path, name: str, lines: list[str]) -> None:
    start, end = f"<!-- {name} -->", f"<!-- /{name} -->"
    before, rest = page.read_text().split(start)
    _, after = rest.split(end)
    page.write_text("\n\n".join([before + start, "\n".join(lines), end + after]))


def table_row(title: str, row: Row) -> str:
    ours = "refused" if row["measured"] is None else number(row["measured"])
    if row["note"]:
        ours += f" ({row['note']})"
    others = ", ".join(f"{name} {number(value)}" for name, value in row["others"].items())
    return f"| {title} | {row['what']} | {ours} | {others} |"


def number(value: float) -> str:
    """Format a number with three significant digits, or as a whole number if it has more."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def chart(downloads: dict[str, Row]) -> str:
    """Return an SVG image with one group of bars for each titled row. Each group has its own scale from zero."""
    shapes, y = [], 0
    for title, row in downloads.items():
        y += LINE_HEIGHT
        heading = html.escape(f"{title}: seconds to download")
        shapes.append(f'<text x="10" y="{y}" font-weight="bold">{heading}</text>')
        bars = {"Trimaran": row["measured"], **row["others"]}
        longest = max(bars.values()) or 1
        for name, value in bars.items():
            y += LINE_HEIGHT
            width = round(BAR_WIDTH_MAX * value / longest)
            color = "#2980b9" if name == "Trimaran" else "#aab2b8"
            shapes += [
                f'<text x="{BAR_LEFT - 8}" y="{y}" text-anchor="end">{name}</text>',
                f'<rect x="{BAR_LEFT}" y="{y - 13}" width="{width}" height="16" fill="{color}"/>',
                f'<text x="{BAR_LEFT + width + 6}" y="{y}">{number(value)}</text>',
            ]
        y += LINE_HEIGHT // 2
    size = f'width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([opening, '<rect width="100%" height="100%" fill="white"/>', *shapes, "</svg>\n"])


if __name__ == "__main__":
    update_summary(ROOT / "docs" / "benchmarks.md")
    for name in TITLES:
        update(ROOT / "docs" / "benchmarks.md", name)
