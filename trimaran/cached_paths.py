"""The library's side of `cached_path`: looks a version up in the cache, asks the daemon for it, and has it served."""

from __future__ import annotations

import math
import os
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from trimaran import reports as r
from trimaran import version_locks
from trimaran.errors import (
    DeniedError,
    NoSpaceError,
    NotFoundError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
    usage_error,
)
from trimaran.hints import command_line
from trimaran.home import (
    RESUME,
    SIGN_IN_FILE,
    home_ca_pins,
    home_for_group,
    keep_daemon_for_cache,
    lock_holder,
)
from trimaran.pasted_links import find_link
from trimaran.rpc.cache import Cache, cache_directory, cache_errors
from trimaran.settings import CLUSTER_KEYS, HomeOptions, is_cluster_of_home
from trimaran.values import exact_pattern, parse_path_in_group, split_version, strip_scheme
from trimaran.version_cache import REVOKED, UNKNOWN_PIN, StoredVersion, VersionCache, is_pinned

SERVE_DELAY_SECONDS: Final = 1.0  # A script that ends sooner after a hit starts no daemon.
SERVE_INTERVAL_SECONDS: Final = 60.0  # Repeated hits on one version contact the daemon at most this often.
WATCH_SECONDS: Final = 2.0  # How often a program checks whether the daemon was killed.
RESTART_PAUSE_SECONDS_MAX: Final = 600.0
ATTEMPTS_MAX: Final = 3
# While no tracker has answered, these errors allow a fallback too, like those of an outage or a full disk.
_LOCAL_ERROR_CODES: Final = ("home-unusable", "home-in-use", "cache-read-only")
_NO_LOGIN: Final = "Without a login or TRIMARAN_KEY, nothing can be downloaded."

_contacted_at: dict[
    tuple[int, Path, Path], float
] = {}  # Monotonic times, by pid, home and version directory.
_watchers: dict[Path, threading.Thread] = {}  # By home. In a forked child, none of them is alive.


class Caller(NamedTuple):
    """The program that calls `cached_path`."""

    options: HomeOptions
    key: str  # An access key with which the home may not have logged in yet, or "".
    # Both may need a tracker, so they are never waited for if the disk can answer. The second outlasts a closed client.
    connect: Callable[[], Cache]
    connect_in_background: Callable[[], Cache]
    is_command: bool = False  # A command ends at once, and leaves the path to another program.


def find_or_fetch(
    caller: Caller, shared: str, include: Sequence[str], on_progress: r.OnProgress | None
) -> Path:
    """Implement `cached_path`."""
    group, typed, path = parse_path_in_group(strip_scheme(shared))
    patterns, label = _patterns(path, include), f"{group}/{typed}"
    home = home_for_group(caller.options.home_folder, group)
    root = cache_directory(caller.options, home)
    has_login = bool(caller.key) or os.path.exists(home / SIGN_IN_FILE)
    is_fixed = is_pinned(typed)

    def open_cache() -> VersionCache:  # A first download changes the pins.
        return VersionCache(root, _cluster_pins(caller, home, root), home)

    def find() -> StoredVersion | None:
        with cache_errors():
            return open_cache().find(group, typed, patterns)

    def choose() -> tuple[Path, str]:
        """Return the directory of the files, and a warning if no tracker has confirmed the version."""
        if (is_fixed or not has_login) and (cached := find()):
            return cached.files_root, "" if is_fixed else _fallback_warning(cached, _NO_LOGIN)
        confirmed: list[int] = []
        version_locks.release_unused()  # The download may need their space.
        try:
            files = caller.connect()._fetch(
                group, *split_version(typed), on_progress, root.as_posix(), patterns, confirmed.append
            )
        except TrimaranError as error:
            is_outage = isinstance(error, UnavailableError | UnfinishedError | NoSpaceError)
            may_fall_back = not (is_fixed or confirmed) and (is_outage or error.code in _LOCAL_ERROR_CODES)
            if may_fall_back and (cached := find()):
                return cached.files_root, _fallback_warning(cached, _reason_for_fallback(error))
            if is_fixed and not confirmed and _is_revoked(open_cache(), group, typed):
                error.message = f"The cached {label} was withdrawn or deleted. {error.message}"
            elif not has_login:
                error.message = f"{label} is not in the cache {root}. {_NO_LOGIN} {error.message}"
            error.args = (error.message,)
            raise
        if not caller.is_command:
            keep_daemon_for_cache(home)
        return Path(files), ""

    for _ in range(ATTEMPTS_MAX):
        files, warning = choose()
        found, cache = files / path, VersionCache(root)
        # Such a program does not ask again, and may pass the path to one that outlives it.
        if is_fixed or caller.is_command:
            cache.protect(files.parent)
        if not caller.is_command:
            found = cache.lock_for_program(files.parent, found)
            version_locks.release_unused()
        if found.exists():
            if has_login and not caller.is_command:
                _serve_in_background(caller.connect_in_background, home, group, files.parent)
            if warning:
                warnings.warn(warning, stacklevel=3)
            return found
        if files.exists():  # Otherwise the version was evicted just before it was locked.
            raise NotFoundError(
                f"{label} has no file or folder {path!r}.",
                code="no-such-path",
                hint=f"To list its files: {command_line('ls', label)}",
            )
    raise UnfinishedError(
        f"Another process keeps removing {label} from the cache {root}.", code="unfinished", hint="Try again."
    )


def _fallback_warning(cached: StoredVersion, reason: str) -> str:
    record = cached.record
    return f"Using the cached {record.group}/{record.name}@{record.version}, which may be outdated. {reason}"


def _is_revoked(cache: VersionCache, group: str, typed: str) -> bool:
    with suppress(OSError, TrimaranError):
        return any(REVOKED in cache.marks(version) for version in cache.versions_named(group, typed))
    return False


def _patterns(path: str, include: Sequence[str]) -> tuple[str, ...]:
    """Return the patterns that select the requested part of a share. Raises `UsageError`."""
    if not path:
        return (include,) if isinstance(include, str) else tuple(include)
    if include:
        raise usage_error("`include` is for a whole folder.", f"Begin its patterns with /{path}/ instead.")
    if not {"", ".", ".."}.isdisjoint(path.split("/")):
        raise usage_error(
            f"{path!r} is not a path within a share.", "Leave out `.`, `..` and repeated slashes."
        )
    return (exact_pattern(path),)


def _cluster_pins(caller: Caller, home: Path, root: Path) -> set[str] | None:
    """Return the CA pins of the caller's cluster, or None if the caller has neither a login nor a key."""
    options, own = caller.options, home_ca_pins(home, root)
    is_new_home = own <= {UNKNOWN_PIN}  # No daemon of this release has run in it.
    if caller.key:
        key_pin = find_link(caller.key).fields.rpartition("/")[2] or "none"
        return {key_pin, *own} if key_pin in own or is_new_home else {key_pin}
    if is_new_home and not os.path.exists(home / SIGN_IN_FILE):
        return None
    is_overridden = not CLUSTER_KEYS.isdisjoint(options.overrides) and not is_cluster_of_home(options)
    return set() if is_overridden else own


def _reason_for_fallback(error: TrimaranError) -> str:
    if isinstance(error, UnavailableError):
        return error.message
    if isinstance(error, UnfinishedError) and error.code in ("no-peers", "unreachable", "missing-pieces"):
        # The message lists every peer that was tried, which is too much for a warning.
        return "No tracker is reachable, and no device sends the last known version."
    return f"{error.message} {error.hint}".strip()


def _serve_in_background(
    connect: Callable[[], Cache], home: Path, group: str, version_directory: Path
) -> None:
    """Have the daemon serve the cache while this process lives, and start it if necessary. Never waits or raises."""
    key = (os.getpid(), home, version_directory)  # A forked child may outlive its parent's threads.
    if time.monotonic() - _contacted_at.get(key, -math.inf) < SERVE_INTERVAL_SECONDS:
        return
    _contacted_at[key] = time.monotonic()

    def serve() -> bool:
        """Return False if the login is rejected, which no restart would change."""
        try:
            cache = connect()
            keep_daemon_for_cache(home)
            cache._serve(group, version_directory.parents[1].as_posix())
        except (TrimaranError, OSError) as error:
            # The program has its files, so only a mistake in the settings is worth a word.
            if isinstance(error, TrimaranError) and error.code == "cannot-listen":
                warnings.warn(f"The cache is not served to other devices. {error.message}", stacklevel=1)
            return not isinstance(error, DeniedError)
        return True

    # `stop` and `logout` remove these files. If they do so before the delay ends, that must not be undone.
    markers = [path for path in (home / RESUME, home / SIGN_IN_FILE) if os.path.exists(path)]
    if markers:
        keep_daemon_for_cache(home)  # An idle daemon would remove `RESUME` too.

    def serve_and_watch() -> None:
        if not all(map(os.path.exists, markers)):
            return
        serve()
        if (watcher := _watchers.get(home)) is None or not watcher.is_alive():
            _watchers[home] = threading.current_thread()
            _restart_when_killed(home, serve)

    timer = threading.Timer(SERVE_DELAY_SECONDS, serve_and_watch)
    timer.name, timer.daemon = "trimaran-cache", True
    with suppress(RuntimeError):  # The interpreter is exiting, or can start no more threads.
        timer.start()


def _restart_when_killed(home: Path, serve: Callable[[], bool]) -> None:
    """Call `serve` whenever an on-demand daemon has died with unfinished work. Return after `stop`, `logout` or a rejection.

    The pause after a restart doubles while they follow each other closely, as when the daemon keeps lacking memory.
    """
    pause_seconds, restarted_at = WATCH_SECONDS, -math.inf
    while True:
        # The lock is probed first, because `stop` removes the marker before it ends the daemon.
        has_ended = lock_holder(home) is None
        if not (os.path.exists(home / RESUME) and os.path.exists(home / SIGN_IN_FILE)):
            return
        if has_ended:
            is_repeated = time.monotonic() - restarted_at < pause_seconds + SERVE_INTERVAL_SECONDS
            pause_seconds = (
                min(2 * pause_seconds, RESTART_PAUSE_SECONDS_MAX) if is_repeated else WATCH_SECONDS
            )
            if not serve():
                return
            restarted_at = time.monotonic()
        time.sleep(pause_seconds if has_ended else WATCH_SECONDS)
