"""Measures the latency of common CLI commands with a running daemon, relative to Python's own startup time.

    python -m benchmarks.commands [--rounds 21]

The commands run from a wheel in a new virtual environment, so that their bytecode is precompiled. They are
interleaved, so that all see the same machine load.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from testkit.network.ports import free_base_port
from testkit.wheel import install_wheel

BASE = "python -c 'import asyncio, ssl'"
FILES = 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        python = install_wheel(folder)
        trimaran = python.with_name("trimaran")
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
        environment["TRIMARAN_HOME"] = str(folder / "home")

        def seconds_of(*words: str | Path) -> float:
            started_at = time.perf_counter()
            subprocess.run(words, env=environment, cwd=folder, capture_output=True, check=True)
            return time.perf_counter() - started_at

        commands: dict[str, list[str | Path]] = {BASE: [python, "-c", "import asyncio, ssl"]}
        commands |= {
            f"trimaran {words}": [trimaran, *words.split()]
            for words in ("transfer list", "ls crew", "ls", "--help")
        }
        times: dict[str, list[float]] = {command: [] for command in commands}
        seconds_of(
            trimaran,
            "start",
            "--name",
            "ana",
            "--listen",
            "127.0.0.1:0",
            "--base-port",
            str(free_base_port(1)),
        )
        try:
            for number in range(FILES):
                (folder / f"file-{number}").write_text(str(number))
            seconds_of(trimaran, "share", *folder.glob("file-*"), "--group", "crew")
            for _ in range(rounds):
                for command, words in commands.items():
                    times[command].append(seconds_of(*words))
        finally:
            seconds_of(trimaran, "stop")
    for command, seconds in times.items():
        median = statistics.median(seconds)
        print(
            f"{command:32} median {median * 1000:4.0f} ms  {median / statistics.median(times[BASE]):.2f} times"
        )


if __name__ == "__main__":
    main()
