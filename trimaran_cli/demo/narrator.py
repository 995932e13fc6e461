"""The demo's output: colored lines with the elapsed time, which can also be saved as an SVG image."""

from __future__ import annotations

import sys
import time
from pathlib import Path

from rich.console import Console
from rich.padding import Padding
from rich.text import Text

from trimaran.formatting import printable
from trimaran.reports import SwarmSnapshot
from trimaran_cli.output import Output
from trimaran_cli.swarm_view import swarm_view


class Narrator:
    """Prints on stdout, or on stderr when stdout carries JSON."""

    def __init__(self, out: Output, *, record: bool) -> None:
        self._started_at = time.monotonic()
        stream = sys.stderr if out.json else sys.stdout
        self._console = Console(
            file=stream,
            record=record,
            highlight=False,
            quiet=out.json and out.quiet,
            width=110 if record or not stream.isatty() else None,
        )

    def say(self, *lines: str, style: str = "") -> None:
        """Print a paragraph. `style` is the colour of its first line."""
        time_stamp = f"{time.monotonic() - self._started_at:5.1f} s  "
        first, *others = map(printable, lines)
        self._console.print(Text(time_stamp, "bright_black").append(first, style), soft_wrap=True)
        for line in others:
            self._console.print(Text(" " * len(time_stamp) + line), soft_wrap=True)

    def show(self, swarm: SwarmSnapshot) -> None:
        """Print a download's piece map and peers. Output that is neither a terminal nor recorded stays plain."""
        if self._console.is_terminal or self._console.record:
            self._console.print(Padding(swarm_view(swarm), (1, 0, 1, 9), expand=False))

    def finish(self, *, is_equal: bool) -> None:
        seconds = time.monotonic() - self._started_at
        result = "the copy equals the original." if is_equal else "the copy DIFFERS from the original."
        self._console.print(
            Text(f"Done in {seconds:.0f} s: {result}", "bold green" if is_equal else "bold red")
        )

    def save_picture(self, path: Path) -> None:
        self._console.save_svg(str(path), title="trimaran demo")
