"""A home as a client sees it: where it is, which process runs its peer, and its further clusters. Nothing is written here.

A home belongs to one cluster. For a link to another cluster, `join` makes a further home in `HOME/clusters`, with its own
account, keys and peer, and notes the link's group in it. `peer/home/home.py` lists the other files of a home.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from platformdirs import user_data_path

from trimaran.errors import UsageError, usage_error

NO_HOME: Final = Path("/dev/null/no-home")  # cannot be created; trackers and their operators need no home
BACKGROUND_LOG: Final = "background.log"
CHOSEN_ADDRESS: Final = (
    "chosen-address"  # where the peer listens, if `start` has chosen that, and not the user
)
CONFIG_FILE: Final = "config.toml"
CONTROL_SOCKET: Final = "control.sock"
GROUPS_FILE: Final = "groups.json"  # in a further home: the names that lead to it
KEEP_RUNNING: Final = "keep-running"  # A marker that `start` creates and `stop` deletes.
# A marker that exists while an on-demand daemon has work, so that its successor after a crash or an upgrade resumes it.
RESUME: Final = "resume"
STATE_FILE: Final = "state.db"
HOME_FORMAT: Final = 3  # of everything in a home; stored as the `user_version` of the state database


class LockHolder(NamedTuple):
    pid: int
    since_seconds: float  # Unix time


def home_folder(home: str) -> Path:
    """The folder that `--home` names, or the user's data folder of this platform."""
    if home:
        return Path(home).expanduser().absolute()
    try:
        return user_data_path("trimaran", appauthor=False)
    except RuntimeError:  # no $HOME, as in containers
        return NO_HOME


def check_home_format(state_file: Path) -> None:
    """Raise UsageError (`home-format`) if another version of Trimaran wrote this state database. Changes no file.

    A missing or empty database passes. So does a damaged one, which is reported when it is opened.
    """
    try:
        if not state_file.stat().st_size:
            return
        # With `immutable`, SQLite reads only the main file, and neither creates nor replays a write-ahead log. A plain
        # `open` would not do: closing that file would release the locks of this process's other connections.
        with closing(sqlite3.connect(f"{state_file.absolute().as_uri()}?immutable=1", uri=True)) as database:
            (found,) = database.execute("PRAGMA user_version").fetchone()
    except (OSError, sqlite3.DatabaseError):
        return
    if found != HOME_FORMAT:
        raise UsageError(
            f"The home {state_file.parent} was written by another version of Trimaran, in a format that this version "
            "cannot read. Nothing was changed.",
            code="home-format",
            hint="Use the version that wrote it. Or stop that version's daemon and move the home away to start afresh.",
        )


def chosen_address(home: Path) -> str | None:
    """The address that `start` has chosen for the peer; None if it has chosen none."""
    try:
        return (home / CHOSEN_ADDRESS).read_text(encoding="utf-8")
    except OSError:
        return None


def kept_ca(home: Path) -> Path:
    """The home's copy of the certificate of the cluster's CA, so that nobody has to keep the original."""
    return home / "ca.pem"


def tracker_folder(home: Path) -> Path:
    return home / "tracker"


def has_tracker(home: Path) -> bool:
    return (tracker_folder(home) / "cluster.json").exists()


def is_kept_running(home: Path) -> bool:
    """Whether the daemon was started with `start`, and has not been stopped with `stop` since."""
    return (home / KEEP_RUNNING).exists()


def lock_holder(home: Path) -> LockHolder | None:
    """The process that has locked this home; None if there is none."""
    try:
        descriptor = os.open(home / "lock", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
        return LockHolder(int(holder), os.fstat(descriptor).st_mtime) if holder.isdecimal() else None
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing is not enough if another thread has forked meanwhile
        return None
    finally:
        os.close(descriptor)


def other_homes(home: Path) -> list[Path]:
    return sorted(settings.parent for settings in home.glob("clusters/*/config.toml"))


def first_home(home: Path) -> Path:
    """The home that has `home` among its further homes; else `home` itself."""
    return (
        home.parents[1] if home.parent.name == "clusters" and home in other_homes(home.parents[1]) else home
    )


def groups_of(other_home: Path) -> list[str]:
    try:
        return msgspec.json.decode((other_home / GROUPS_FILE).read_bytes(), type=list[str])
    except FileNotFoundError:
        return []
    except (OSError, msgspec.DecodeError) as error:  # without it, files could go to the wrong cluster
        raise usage_error(
            f"{other_home / GROUPS_FILE} cannot be read: {error}.",
            "Delete it, and join that cluster's groups again.",
        ) from None


def home_of_group(home: Path, group: str) -> Path:
    return next((other for other in other_homes(home) if group in groups_of(other)), home)
