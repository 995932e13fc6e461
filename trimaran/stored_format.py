"""Format numbers and migrations, for homes, trackers' data directories, replicas and version caches.

A directory has a *format number*, which a release raises only if earlier releases would misread its data. A *step*
converts a directory from one format to the next, as in Syncthing's database and `restic migrate`. While the step to
format N runs, the directory has the number -N. An earlier release therefore rejects half-converted data, and the next
start repeats the step. A step must be safe to repeat from any point, and must sync what it writes.

The file `RELEASE_FILE` in the directory names the latest release that has used it, so that an earlier one can say
what to install.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from trimaran import version
from trimaran.errors import UsageError
from trimaran.releases import is_later, release_of
from trimaran.system.files import create_file, open_regular_file

RELEASE_FILE: Final = "trimaran-release"  # A home may be a directory that also has the user's own files.
# The steps of one kind of directory, each under the format that it produces. A step gets the directory.
type MigrationSteps = Mapping[int, Callable[[Path], None]]


@dataclass(frozen=True, kw_only=True)
class StoredFormat:
    """The formats of one kind of directory that this release can open. The methods block."""

    description: str  # A noun for messages, such as "home".
    error_code: str
    oldest: int  # The format of release 1.0. Lower numbers belong to development builds.
    current: int
    # Returns a directory's number without changing any file, or None if the directory is new or damaged.
    read_number: Callable[[Path], int | None]
    release_file: str = RELEASE_FILE  # The path relative to the directory.

    def check(self, directory: Path) -> int:
        """Return the last format that a directory has reached, or `current` if it is new or damaged. Changes no file.

        Raises `UsageError` with `error_code` if this release can neither read nor migrate the directory.
        """
        number = self.read_number(directory)
        if number is None:
            return self.current
        if abs(number) > self.current:
            release = self._release(directory)
            target = f" to {release} or later" if is_later(release, version.__version__) else ""
            raise UsageError(
                f"The {self.description} {directory} was written by a later release than this one ({version.__version__}). "
                f"Nothing was changed. To use it, upgrade Trimaran{target}.",
                code=self.error_code,
            )
        reached = number if number >= 0 else -number - 1
        if reached < self.oldest:
            raise UsageError(
                f"The {self.description} {directory} was written by another version of Trimaran, a development build "
                "whose format no release can read. Nothing was changed.",
                code=self.error_code,
                hint="Use the version that wrote it. Or stop that version and move the directory away to start afresh.",
            )
        return reached

    def migrate(
        self, directory: Path, steps: MigrationSteps, write_number: Callable[[Path, int], None]
    ) -> None:
        """Bring a directory to the current format. The caller must hold the directory's lock.

        `write_number` must replace the number atomically and durably. Raises `UsageError` like `check`, and `OSError`.
        """
        import logging  # noqa: PLC0415 - the library imports this module under `fork_lock`

        log = logging.getLogger("trimaran.migrations")
        reached = self.check(directory)
        self._record_release(directory)
        for number in range(reached + 1, self.current + 1):
            log.warning("migrating the %s %s to format %d", self.description, directory, number)
            write_number(directory, -number)
            steps[number](directory)
            write_number(directory, number)

    def _record_release(self, directory: Path) -> None:
        file = directory / self.release_file
        if is_later(version.__version__, self._release(directory)):
            # The file only improves messages, so a full or read-only disk must not stop the start.
            with suppress(OSError):
                file.unlink(missing_ok=True)  # A new file cannot be a planted symbolic link.
                with create_file(file) as stream:
                    stream.write(f"{version.__version__}\n".encode())

    def _release(self, directory: Path) -> str:
        try:
            # Other users may be able to put a pipe into a shared cache.
            with open_regular_file((directory / self.release_file).as_posix(), follows_links=False) as file:
                text = os.read(file, 256).decode(errors="replace")
        except OSError:
            return ""
        return release_of(text)
