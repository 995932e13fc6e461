"""Measures the cost of reading a shared file on demand, without downloading it, and compares it with the goals.

    python -m benchmarks.reading [--only SCENARIO,...] [--scale S] [--rounds N]

Each measurement uses new trackers and peers, so the reader's cache is cold. The options and the exit code are the
same as in the versions benchmark.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from benchmarks.pair import GROUP, Pair, check, started
from benchmarks.scenarios import MB, MIB, Measurement, Scenarios, Trial, run_scenarios, write_random
from testkit.network_namespaces import Unavailable

COLUMNS, CHOSEN_COLUMN = 20, 7
READ_COLUMN = """
import sys, pandas
remote, local = (pandas.read_parquet(path, columns=[sys.argv[1]]) for path in sys.argv[2:])
sys.exit(None if remote.equals(local) else "the column is wrong")
"""


@contextmanager
def fresh_share(trial: Trial) -> Iterator[Pair]:
    with tempfile.TemporaryDirectory(dir=trial.folder) as folder, started(Path(folder)) as pair:
        pair.share(trial.source)
        os.sync()  # Flush the previous run's writes, so that they are not measured.
        yield pair


def write_table(path: Path, rows: int, rows_in_group: int) -> int:
    """Write a Parquet file of incompressible numbers, and return the size of the chosen column in bytes."""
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
    return sum(group.column(CHOSEN_COLUMN).total_compressed_size for group in groups)


def one_column(rows_in_group: int, trial: Trial) -> Iterator[Measurement]:
    """Measure the read amplification of loading one Parquet column through fsspec."""
    if not all(map(find_spec, ("fsspec", "pandas", "pyarrow"))):
        raise Unavailable("fsspec, pandas or pyarrow is not installed")
    column_bytes = write_table(trial.source, int(500 * MB * trial.scale) // (8 * COLUMNS), rows_in_group)

    def wire_bytes() -> float:
        with fresh_share(trial) as pair:
            before, url = pair.counters(), f"trimaran://{GROUP}/{trial.source.name}"
            pair.run_on_receiver(
                sys.executable, "-c", READ_COLUMN, f"c{CHOSEN_COLUMN}", url, str(trial.source)
            )
            return pair.counters().since(before).wire

    moved_bytes = statistics.median(wire_bytes() for _ in range(trial.rounds))
    beside = f"{moved_bytes / MB:.1f} MB for {column_bytes / MB:.1f}"
    yield Measurement("bytes on the wire for a byte of the column", moved_bytes / column_bytes, 2, beside)


def cat(trial: Trial) -> Iterator[Measurement]:
    """Compare the throughput of `cat` with that of `get`, and measure the reader's memory."""
    source, size_bytes = trial.source, int(1024 * MIB * trial.scale)
    write_random(source, size_bytes)
    peaks_bytes: list[int] = []

    def cat_into(pair: Pair, reader: str) -> bytes:
        script = f'"$0" -m trimaran cat {GROUP}/{source.name} | {reader}'
        return pair.run_on_receiver("bash", "-o", "pipefail", "-c", script, sys.executable, str(source))

    def cat_seconds() -> float:
        with fresh_share(trial) as pair:
            started_at = time.monotonic()
            if int(cat_into(pair, "wc -c")) != size_bytes:
                raise RuntimeError("cat wrote the wrong number of bytes")
            elapsed = time.monotonic() - started_at
            peaks_bytes.append(pair.peers[1].peak_bytes())
            # Not timed, because `cmp` would compete with the peers for CPU time.
            cat_into(pair, 'cmp - "$1" >&2')
            return elapsed

    def get_seconds() -> float:
        with fresh_share(trial) as pair:
            started_at = time.monotonic()
            pair.get(source.name)
            elapsed = time.monotonic() - started_at
            check(source, pair.arrivals / source.name)
            return elapsed

    timings = [(cat_seconds(), get_seconds()) for _ in range(trial.rounds)]
    cat_median, get_median = map(statistics.median, zip(*timings, strict=True))
    beside = f"cat: {cat_median:.2f} s, get: {get_median:.2f} s"
    yield Measurement(
        "throughput of cat relative to get", get_median / cat_median, 0.7, beside, is_more_better=True
    )
    yield Measurement("MB of the reading peer's memory", max(peaks_bytes) / MB, 200)


SCENARIOS: Scenarios = {
    "column": partial(one_column, 1 << 20),  # The default row group size of pandas.
    "column-small-groups": partial(one_column, 122_880),  # The default row group size of DuckDB.
    "cat": cat,
}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("reading", __doc__, SCENARIOS))
