"""The beginning of the `trimaran` command and of `python -m trimaran`. It makes the module path safe, and calls the program.

Until then it imports only what Python has loaded already: any other name could be that of a downloaded file.
"""
# ruff: noqa: PTH100, PTH117, PTH120

import os
import sys


def main() -> None:
    _prefer_installed_modules()
    if sys.argv[1:] == ["--on-demand-daemon"]:  # It needs none of the command line's modules.
        from peer.process.on_demand import main as run_daemon  # noqa: PLC0415

        run_daemon()
    try:
        from trimaran_cli.cli.main import main as run_command  # noqa: PLC0415
    except KeyboardInterrupt:
        sys.exit(130)
    run_command()


def _prefer_installed_modules() -> None:
    """Take the current folder out of the module path, and move the folders of PYTHONPATH to its end.

    `python -m` adds the current folder, and so does the empty entry that `PYTHONPATH=$PYTHONPATH:...` often leaves.
    """
    ours = os.path.dirname(os.path.dirname(__file__))
    libraries = tuple(os.path.join(prefix, "lib") for prefix in (sys.prefix, sys.base_prefix))
    named = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    try:
        current = {os.path.abspath(entry) for entry in (".", *named) if not os.path.isabs(entry)}
    except OSError:  # the current folder was deleted
        current = set()
    foreign = {entry for entry in sys.path if entry != ours and not entry.startswith(libraries)}
    dropped, last = foreign & current, foreign & set(map(os.path.normpath, named))
    sys.path[:] = sorted(
        (entry for entry in sys.path if entry not in dropped), key=lambda entry: entry in last
    )


if __name__ == "__main__":
    main()
