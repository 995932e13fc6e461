"""The entry point of the `trimaran` command and of `python -m trimaran`.

It sanitizes `sys.path`, and then runs the CLI or the daemon. Before that it may import only modules that are built in
or already loaded, because a downloaded file in the working directory could shadow any other module.
"""
# ruff: noqa: PTH100, PTH117, PTH120

import gc
import os
import sys


def main() -> None:
    _prefer_installed_modules()
    # Imports create many objects and little garbage. At the default threshold, collections take a fifth of the start.
    gc.set_threshold(50_000)
    from trimaran.system.processes import prepare_process  # noqa: PLC0415

    prepare_process()
    if sys.argv[1:] == ["--on-demand-daemon"]:  # The daemon skips the CLI's imports.
        from peer.daemon.on_demand import main as run_daemon  # noqa: PLC0415

        run_daemon()  # This never returns.
    try:
        from trimaran_cli.cli.main import main as run_command  # noqa: PLC0415
    except KeyboardInterrupt:
        sys.exit(130)
    run_command()


def _prefer_installed_modules() -> None:
    """Remove the working directory from `sys.path`, and move the entries of PYTHONPATH to the end.

    `python -m` adds the working directory, and so does the empty entry that `PYTHONPATH=$PYTHONPATH:...` often
    leaves.
    """
    package_root = os.path.dirname(os.path.dirname(__file__))
    libraries = tuple(
        os.path.join(prefix, name) for prefix in (sys.prefix, sys.base_prefix) for name in ("lib", "Lib")
    )
    python_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    try:
        # The directories that depend on the working directory, as they appear in `sys.path`.
        relative = {os.path.abspath(entry) for entry in (".", *python_path) if not os.path.isabs(entry)}
    except OSError:  # The working directory was deleted.
        relative = set()
    # This package's root and Python's libraries keep their places, even if one is the working directory.
    foreign = {entry for entry in sys.path if entry != package_root and not entry.startswith(libraries)}
    dropped = foreign & relative
    deferred = foreign & set(map(os.path.normpath, python_path))
    remaining = [entry for entry in sys.path if entry not in dropped]
    first = [entry for entry in remaining if entry not in deferred]
    last = [entry for entry in remaining if entry in deferred]
    sys.path[:] = first + last


if __name__ == "__main__":
    main()
