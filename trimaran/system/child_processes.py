"""The command line and environment with which Trimaran spawns its daemon, local trackers and BitTorrent client.

Python imports from the working directory first, and `get` saves files there whose names other people chose. To
prevent module hijacking, a child runs in `/` and without the working directory in `sys.path`. Every path that is
passed to a child must therefore be absolute.
"""

from __future__ import annotations

import hashlib
import os
import re
import site
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, Final, TypedDict

from trimaran.system.umask import reported_umask

# The intermediate process of `detaching`. A fork without exec would be unsafe with Apple's frameworks. `Popen` closes the
# descriptors that the program has made inheritable, such as a server's listening socket.
_SPAWN_AND_EXIT: Final = (
    "import os, subprocess, sys; "
    "child = subprocess.Popen(sys.argv[1:], cwd='/', start_new_session=True); os._exit(0)"
)
# A shell changes these variables between two commands, and no child depends on them.
_SHELL_VARIABLES: Final = frozenset({"_", "OLDPWD", "PWD", "SHLVL"})

if sys.platform == "win32":
    from trimaran.system.windows import child_processes as system

    # The root of the current drive would keep a removable disk busy.
    _DIRECTORY, _LIBRARY_DIRECTORY, _CREATION_FLAGS = system.SYSTEM_ROOT, "Lib", system.CREATION_FLAGS
else:
    from trimaran.system.posix import child_processes as system

    _DIRECTORY, _LIBRARY_DIRECTORY, _CREATION_FLAGS = "/", "lib", 0


class ChildOptions(TypedDict):
    cwd: str
    env: dict[str, str]
    start_new_session: bool
    creationflags: int


def _interpreter() -> str:
    """Return the executable that runs the children of this process.

    Windows has two, and its firewall asks about each executable that accepts connections. The Start menu and the login
    run `pythonw.exe`, but a daemon in the foreground needs `python.exe`, so all daemons and trackers use that one.
    `CREATE_NO_WINDOW` keeps it from opening a console window.
    """
    executable = Path(sys.executable)
    if sys.platform == "win32" and executable.name.lower() == "pythonw.exe":
        return str(executable.with_name("python.exe"))
    return sys.executable


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the argv that runs a module with this interpreter. `-P` keeps the working directory out of `sys.path`."""
    return [_interpreter(), "-P", "-m", module, *arguments]


def child_options(environment: Mapping[str, str] | None = None) -> ChildOptions:
    """Return the keyword arguments of `subprocess.Popen` for a `module_command`.

    `TRIMARAN_*` variables may hold secrets, so the child gets only the device name and those in `environment`. The
    child runs in its own session, so that Ctrl-C reaches only the parent, which then stops the child cleanly.
    """
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    if device_name := os.environ.get("TRIMARAN_MACHINE"):
        variables["TRIMARAN_MACHINE"] = device_name
    variables.update(environment or {})
    # The dynamic loader takes an empty entry for the working directory, in which `start_detached` begins.
    for name in variables.keys() & {"LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH"}:
        entries = re.split("[:;]", variables[name])
        variables[name] = ":".join(
            entry for entry in entries if entry.startswith(("/", "$ORIGIN", "${ORIGIN}"))
        )
    if python_path := variables.get("PYTHONPATH"):
        # Python searches PYTHONPATH before the installed packages. To reverse that, the child's PYTHONPATH
        # starts with the installed locations. Other entries of our `sys.path`, such as the directory of a
        # user's script, are not passed on, and neither are relative entries of PYTHONPATH.
        package_root = str(Path(__file__).parents[2])
        libraries = (
            *(str(Path(prefix, _LIBRARY_DIRECTORY)) for prefix in (sys.prefix, sys.base_prefix)),
            site.getusersitepackages(),
        )
        installed = [entry for entry in sys.path if entry == package_root or entry.startswith(libraries)]
        absolute = [entry for entry in python_path.split(os.pathsep) if Path(entry).is_absolute()]
        variables["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([*installed, package_root, *absolute]))
    return ChildOptions(cwd=_DIRECTORY, env=variables, start_new_session=True, creationflags=_CREATION_FLAGS)


def environment_digest() -> str:
    """Return a hash of the interpreter, groups, umask, namespaces and variables that a child of this process would get."""
    variables = sorted(item for item in child_options()["env"].items() if item[0] not in _SHELL_VARIABLES)
    inherited = (_interpreter(), _groups(), reported_umask(), _namespaces(), variables)
    return hashlib.sha256(ascii(inherited).encode()).hexdigest()


def _namespaces() -> list[str]:
    """Return the Linux namespaces that decide which files and hosts this process sees. Containers may share a home."""
    try:
        return [os.readlink(f"/proc/self/ns/{kind}") for kind in ("mnt", "net", "user")]  # noqa: PTH115
    except OSError:
        return []


def _groups() -> list[int]:
    if sys.platform == "win32":
        return []
    return [os.getegid(), *sorted(os.getgroups())]


def detaching(command: Sequence[str]) -> list[str]:
    """Return a command that starts `command` with the same standard streams, and exits at once."""
    if sys.platform == "win32":  # No process has to be reaped.
        return list(command)
    return [sys.executable, "-I", "-S", "-c", _SPAWN_AND_EXIT, *command]


def start_detached(
    command: Sequence[str],
    stdin: bytes,
    stderr: BinaryIO,
    environment: Mapping[str, str] | None,
    timeout_seconds: float,
) -> bytes:
    """Start a process that is no child of this one, and return its first write to its standard output.

    The calling program therefore neither has to reap it, nor finds it among its children. The result is empty if the
    process has ended without a write. Raises `TimeoutError`, and the process then keeps running.
    """
    variables = child_options(environment)["env"]
    return system.start_detached(detaching(command), stdin, stderr, variables, timeout_seconds)


def start_hook(
    lock: int, mark: str, seconds_max: int, command: str, environment: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Run a shell command under `hook_supervisor`, which leads a new process group, and inherits the locked file."""
    words = [
        str(Path(__file__).parent / "posix/hook_supervisor.py"),
        str(lock),
        mark,
        str(seconds_max),
        command,
    ]
    return subprocess.Popen(  # noqa: S603
        [sys.executable, "-I", "-S", *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env=environment,
        pass_fds=[lock],
        start_new_session=True,
    )
