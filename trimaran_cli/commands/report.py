from __future__ import annotations

import os
import re
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from datetime import datetime
from importlib import metadata
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from cyclopts import Parameter

from trimaran import __version__
from trimaran.client import Client
from trimaran.errors import TrimaranError, usage_error
from trimaran.formatting import format_size, printable
from trimaran.home import BACKGROUND_LOG, DAEMON_LOG, expand_path, lock_holder, tracker_folder
from trimaran.safe_logs import redact_secrets
from trimaran.settings import load_home_options
from trimaran.system.files import create_file, open_regular_file
from trimaran.system.machine import describe_system
from trimaran.system.ownership import make_private_folder
from trimaran.system.temporary_files import temporary_directory
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

RESPONSE_SECONDS_MAX: Final = 20.0  # For each call, including the start of a daemon.
LOG_BYTES_MAX: Final = 2 << 20  # For each log. Issue trackers limit the size of an attachment.
CRASH_LOGS_MAX: Final = 5
NOTICE: Final = (
    "The report contains file names, user names and network addresses, but no keys, passwords, invites, links or "
    "file contents. It was not sent anywhere."
)
_OMITTED: Final = "[omitted]"
# Hooks and checks are the user's own programs, whose arguments and output may contain any credential.
_HOOK_FIELDS: Final = ("command", "check")
_HOOK_OUTPUT: Final = re.compile(
    r"(the command (?:failed with exit code \d+|was killed by signal \d+|was killed, or could not start|timed out after \d+ \w+)): .*"
)
# An account invite has no prefix. The ids of clusters and machines look the same, and a report does not need them.
_ACCOUNT_INVITE: Final = re.compile(r"\b[0-9a-f]{32}\b")
_URL_SETTINGS: Final = ("trackers", "advertise", "link_url")
_PROXY_VARIABLES: Final = ("HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")


def report(
    *, output: Annotated[Path | None, Parameter(alias="-o")] = None, common: CommonOptions = DEFAULTS
) -> None:
    """Write a report that you can attach to an issue.

    It is one text file with the versions, the settings, the status, a network check, the daemon's tasks and the recent
    logs. It contains file names, user names and network addresses, but no keys, passwords, invites, links or file
    contents. Nothing is sent anywhere.

    The report is also written if the daemon is stopped, cannot start or hangs.

    For example:

        trimaran report
        trimaran report -o ~/Desktop/report.txt

    Args:
        output: The file to write. It must not exist. The default is a new file in the directory for temporary files,
            or in the home if there is no such directory.
    """
    out, now = common.output, datetime.now().astimezone()
    # The file is created first, so that a wrong path does not waste the wait for a daemon.
    if output is None:
        descriptor, path = _create_default_file(common, now)
    else:
        path = str(expand_path(output))
        try:
            with create_file(path) as new:
                descriptor = os.dup(new.fileno())
        except OSError as error:
            raise usage_error(
                f"{path} cannot be created: {error.strerror}.", "Name a new file with --output."
            ) from error
    with open(descriptor, "w", encoding="utf-8", errors="backslashreplace") as file:
        file.write(f"Trimaran report of {now.isoformat(timespec='seconds')}\n{NOTICE}\n")
        for title, content in _sections(common):
            file.write(f"\n===== {printable(title)} =====\n{_format(content)}\n")
    out.result({"path": path}, path)
    out.note(NOTICE)


def _create_default_file(common: CommonOptions, now: datetime) -> tuple[int, str]:
    """Create a file for the report, and return its descriptor and its path. Raises `UsageError`."""
    # The current directory may be a synced folder, which would publish the report.
    folder = temporary_directory() or common.client.home
    try:
        make_private_folder(folder, parents=True)
        return tempfile.mkstemp(prefix=f"trimaran-report-{now:%Y%m%d-%H%M%S}-", suffix=".txt", dir=folder)
    except OSError as error:
        raise usage_error(
            f"The report cannot be created in {folder}: {error.strerror}.", "Name a new file with --output."
        ) from error


def _sections(common: CommonOptions) -> Iterator[tuple[str, object]]:
    """Yield the title and the content of each section. Only `_format` makes the content safe to publish."""
    yield "Installation", _installation()
    for client in common.client.clusters():
        home = client.home
        daemon = lock_holder(home)
        yield (
            "Home",
            {"path": str(home), "daemon_before_this_report": daemon.pid if daemon else "not running"},
        )
        options = common if home == common.home_folder else load_home_options(home)
        settings = (entry for entry in options.entries().values() if entry.source != "default")
        yield "Settings", {entry.key: f"{entry.value} ({entry.source})" for entry in settings}
        yield from _daemon_sections(client, common.output)
        yield from _logs(home)  # They come last, to include what the calls have logged.


def _installation() -> dict[str, object]:
    packages = {}
    with suppress(metadata.PackageNotFoundError):  # A checkout may run without being installed.
        for requirement in metadata.requires("trimaran") or ():
            name = re.split(r"[^\w.-]", requirement, maxsplit=1)[0]
            with suppress(metadata.PackageNotFoundError):  # It is optional.
                packages[name] = metadata.version(name)
    variables = (
        name for name in os.environ if name.startswith("TRIMARAN_") or name.upper() in _PROXY_VARIABLES
    )
    return {
        "trimaran": __version__,
        "python": sys.version,
        "executable": sys.executable,
        "platform": describe_system(),
        "packages": packages,
        "names_of_environment_variables": sorted(variables),
    }


def _daemon_sections(client: Client, out: Output) -> Iterator[tuple[str, object]]:
    """Yield what the daemon reports, and any error in its place. A daemon that fails the first call gets no other."""
    calls: dict[str, Callable[[], object]] = {
        "Daemon": client._diagnostics,
        "Status": client.status,
        "Trackers": client.trackers,
        "Devices": client.devices.list,
        "Transfers": client.transfers.list,
        "Replicas": client.replicas.local,
        "Network check": client.netcheck,
    }
    for title, call in calls.items():
        try:
            result = _call_in_thread(call).result(RESPONSE_SECONDS_MAX)
        except (TrimaranError, TimeoutError) as error:
            problem = str(error) or f"The daemon did not respond within {RESPONSE_SECONDS_MAX:.0f} seconds."
            yield title, f"Unavailable. {problem}"
            if title == "Daemon":
                out.note(f"{problem} The report has the settings and the logs.")
                return
        else:
            yield title, result


def _call_in_thread(call: Callable[[], object]) -> Future[object]:
    """Start a call that can be abandoned. `trimaran.timeout` would wait for a hung daemon to cancel it."""
    future: Future[object] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def _logs(home: Path) -> Iterator[tuple[str, str]]:
    crash_logs = sorted(home.glob("crash-*.log"))[-CRASH_LOGS_MAX:]
    for path in (home / DAEMON_LOG, home / BACKGROUND_LOG, tracker_folder(home) / "tracker.log", *crash_logs):
        try:
            if text := _recent_lines(path):
                yield f"{path.relative_to(home)} (up to the last {format_size(LOG_BYTES_MAX)})", text
        except OSError as error:
            yield path.name, f"Unavailable. {error.strerror}."


def _recent_lines(path: Path) -> str:
    """Return the end of a log, which may begin in its rotated predecessor. Raises `OSError`."""
    data = b""
    for part in (path.with_name(f"{path.name}.1"), path):
        # The home's owner, who may not be the caller, could have put a link or a pipe in the log's place.
        with (
            suppress(FileNotFoundError),
            open_regular_file(str(part), follows_links=False) as log,
            open(log, "rb", closefd=False) as file,
        ):
            file.seek(max(0, part.stat().st_size - 2 * LOG_BYTES_MAX))
            data += file.read(2 * LOG_BYTES_MAX)
    # A secret that is cut off at its start is not recognized, so much more is redacted than is kept.
    return _redact(data.decode(errors="replace"))[-LOG_BYTES_MAX:]


def _format(content: object) -> str:
    if isinstance(content, str):
        return _redact(content)
    document = _redact_values(msgspec.to_builtins(content, enc_hook=str))
    return msgspec.json.format(msgspec.json.encode(document), indent=1).decode()


def _redact_values(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _redact_field(key, item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_redact_values(item) for item in value]
    return _redact(value) if isinstance(value, str) else value


def _redact_field(key: str, value: Any) -> Any:
    if key in _HOOK_FIELDS and value:
        return _OMITTED
    if key in _URL_SETTINGS and isinstance(value, str) and "@" in value:
        # A password may contain any character, so only the end of the user information is certain.
        return _redact(f"{_OMITTED}@{value.rpartition('@')[2]}")
    return _redact_values(value)


def _redact(text: str) -> str:
    """Remove the secrets and the output of hooks, and escape what a terminal would act on."""
    text = _HOOK_OUTPUT.sub(rf"\1: {_OMITTED}", _ACCOUNT_INVITE.sub(_OMITTED, redact_secrets(text)))
    return "\n".join(map(printable, text.split("\n")))
