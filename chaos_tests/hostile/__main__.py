"""A hostile account and a leaked key attack three trackers and three daemons, while the leader is killed."""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path

from chaos_tests import shutdown
from chaos_tests.hostile import scenario


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.hostile", description=__doc__)
    parser.add_argument("--short", action="store_true", help="use smaller attacks and no minimum duration")
    size = scenario.SHORT if parser.parse_args().short else scenario.FULL
    folder = Path(tempfile.mkdtemp(prefix="hostile-")).resolve()
    print(f"A failed run leaves its homes and logs in {folder}", flush=True)
    shutdown.prepare()
    shutdown.run(scenario.run(folder, size))
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
