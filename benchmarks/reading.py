"""What it costs to read a file without downloading it, beside its goal.

    python -m benchmarks.reading [--only SCENARIO,...] [--scale S] [--rounds N]

Each measurement has new trackers and peers, so the reader's cache is empty. Options, skips and the exit code are those
of `versions.py`.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from benchmarks.pair import GROUP, WAIT_SECONDS_MAX, Pair, check, started
from benchmarks.versions import MB, MIB, Figure, Scenarios, Trial, run_scenarios, write_random
from testkit.network_namespaces import Unavailable

COLUMNS, CHOSEN = 20, 7
READ_COLUMN = """
import sys, pandas
remote, local = (pandas.read_parquet(path, columns=[sys.argv[1]]) for path in sys.argv[2:])
sys.exit(None if remote.equals(local) else "the column is wrong")
"""


@contextmanager
def shared_anew(trial: Trial) -> Iterator[Pair]:
    with tempfile.TemporaryDirectory(dir=trial.folder) as folder, started(Path(folder)) as pair:
        pair.share(trial.source)
        os.sync()  # what the run before left is not this one's work
        yield pair


def at_receiver(pair: Pair, *command: str) -> bytes:
    """Run a program that must succeed, and return its output."""
    person = pair.receiver
    return subprocess.check_output(
        [*person.host.prefix, *command], env=person.environment, timeout=WAIT_SECONDS_MAX
    )


def write_table(path: Path, rows: int, rows_in_group: int) -> int:
    """Write random numbers, which nothing can compress. Return the bytes of the chosen column."""
    import pyarrow
    from pyarrow import parquet

    columns = {
        f"c{number}": pyarrow.Array.from_buffers(
            pyarrow.int64(), rows, [None, pyarrow.py_buffer(os.urandom(8 * rows))]
        )
        for number in range(COLUMNS)
    }
    parquet.write_table(pyarrow.table(columns), path, row_group_size=rows_in_group, use_dictionary=False)
    written = parquet.read_metadata(path)
    groups = map(written.row_group, range(written.num_row_groups))
    return sum(group.column(CHOSEN).total_compressed_size for group in groups)


def one_column(rows_in_group: int, trial: Trial) -> Iterator[Figure]:
    if not all(map(find_spec, ("fsspec", "pandas", "pyarrow"))):
        raise Unavailable("fsspec, pandas or pyarrow is not installed")
    column_bytes = write_table(trial.source, int(500 * MB * trial.scale) // (8 * COLUMNS), rows_in_group)

    def wire_bytes() -> int:
        with shared_anew(trial) as pair:
            before, url = pair.counters(), f"trimaran://{GROUP}/{trial.source.name}"
            at_receiver(pair, sys.executable, "-c", READ_COLUMN, f"c{CHOSEN}", url, str(trial.source))
            return pair.counters().since(before).wire

    moved_bytes = statistics.median(wire_bytes() for _ in range(trial.rounds))
    beside = f"{moved_bytes / MB:.1f} MB for {column_bytes / MB:.1f}"
    yield Figure("bytes on the wire for a byte of the column", moved_bytes / column_bytes, 2, beside)


def cat(trial: Trial) -> Iterator[Figure]:
    source, size_bytes = trial.source, int(1024 * MIB * trial.scale)
    write_random(source, size_bytes)
    peaks_bytes: list[int] = []

    def cat_into(pair: Pair, reader: str) -> bytes:
        script = f'"$0" -m trimaran cat {GROUP}/{source.name} | {reader}'
        return at_receiver(pair, "bash", "-o", "pipefail", "-c", script, sys.executable, str(source))

    def cat_seconds() -> float:
        with shared_anew(trial) as pair:
            begun = time.monotonic()
            if int(cat_into(pair, "wc -c")) != size_bytes:
                raise RuntimeError("cat has written a wrong number of bytes")
            taken = time.monotonic() - begun
            peaks_bytes.append(pair.peers[1].peak_bytes())
            cat_into(pair, 'cmp - "$1" >&2')  # not timed: it would take a processor from the peers
            return taken

    def get_seconds() -> float:
        with shared_anew(trial) as pair:
            begun = time.monotonic()
            pair.get(source.name)
            taken = time.monotonic() - begun
            check(source, pair.arrivals / source.name)
            return taken

    turns = [(cat_seconds(), get_seconds()) for _ in range(trial.rounds)]
    by_cat, by_get = map(statistics.median, zip(*turns, strict=True))
    beside = f"cat: {by_cat:.2f} s, get: {by_get:.2f} s"
    yield Figure("rate of cat, as a part of that of get", by_get / by_cat, 0.7, beside, is_more_better=True)
    yield Figure("MB of the reading peer's memory", max(peaks_bytes) / MB, 200)


SCENARIOS: Scenarios = {
    "column": partial(one_column, 1 << 20),  # as pandas writes it
    "column-small-groups": partial(one_column, 122_880),  # as DuckDB does
    "cat": cat,
}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("reading", __doc__, SCENARIOS))
