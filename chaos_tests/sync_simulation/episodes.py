"""Stories that follow the random events of a run: backups, an ignore rule, and a folder that only sends.

The oracle is not told about the accidents in them. If one spreads, it therefore reports a lost edit or old content.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from peer.paths import METADATA_FOLDER, parent_of
from peer.storage.ignores import IGNORE_FILE
from peer.sync.planning.losses import MASS_DELETION_FILES_MIN
from state_machine import limits
from trimaran.errors import TrimaranError

from .device import SHARE, Device
from .files import Tree, describe, is_within
from .loop import LOOP, patch
from .observer import PATIENCE_SECONDS, Observer
from .trace import Trace
from .users import Users

_SHARED_FILE: Final = "raw-shared"
_PRIVATE_FILE: Final = "raw-private"
_WORK: Final = "work"


@dataclass
class Episodes:
    _random: random.Random
    _writers: list[Device]
    _users: Users
    _observer: Observer
    _trace: Trace
    _disturb: Callable[[Device], None]  # Makes a device crash or run out of space soon, or does nothing.
    _recover: Callable[[Device], Awaitable[None]]  # Restarts a device if need be, and gives it space.
    _converge: Callable[[], Awaitable[None]]  # Ends the faults, and checks the outcome.

    async def play_one(self, *, is_accident: bool) -> None:
        """Play the accident or a random episode, unless the run has ended in a state that needs a user's decision."""
        if all(map(self._observer.has_head, self._writers)):
            episode = self._random.choice((self._restore_backup, self._remove_ignore_rule, self._send_only))
            device, colleague = self._random.sample(self._writers, 2)
            if is_accident:
                episode = self._copy_backup_over_newer_work
                device = device if device.has_guard else self._writers[0]
                colleague = self._random.choice([other for other in self._writers if other is not device])
            await episode(device, colleague)
            await self._converge()

    async def _edit(self, device: Device) -> None:
        for _ in range(self._random.randint(1, 4)):
            self._users.edit(device)
            await asyncio.sleep(self._random.random() * 2)

    async def _restore_backup(self, device: Device, colleague: Device) -> None:
        # A state that has left the history counts as an edit.
        patch(limits, AUTOMATIC_VERSIONS_RETAINED=limits.HISTORY_PER_FILE_MAX)
        await self._edit(colleague)
        self._trace.note(device.name, "backs up the folder")
        backup = shutil.copytree(device.folder, device.folder.with_name("backup"))
        await self._edit(colleague)
        await self._converge()
        self._trace.event(device.name, "restores the folder from a backup")
        device.kill()
        _replace_entries(device.folder, backup)
        await device.start()
        self._disturb(device)
        await self._edit(colleague)

    async def _copy_backup_over_newer_work(self, device: Device, colleague: Device) -> None:
        """Mirror old files over a directory, perhaps in two parts, and answer the guard's question with "restore"."""
        patch(limits, AUTOMATIC_VERSIONS_RETAINED=limits.HISTORY_PER_FILE_MAX)
        edited = [f"{_WORK}/{number}" for number in range(MASS_DELETION_FILES_MIN + 1)]
        deleted, added = f"{_WORK}/old/file", f"{_WORK}/new"
        await self._save_everywhere(colleague, [*edited, deleted])
        backup = shutil.copytree(device.folder / _WORK, device.folder.with_name("backup") / _WORK).parent
        self._users.delete(colleague, parent_of(deleted))
        emptied, original, twins = (
            f"{_WORK}/emptied",
            f"{_WORK}/terms",
            [f"{_WORK}/terms-{n}" for n in (1, 2)],
        )
        await self._save_everywhere(colleague, [emptied, original])
        for twin in twins:
            self._copy(colleague, original, twin)
        await self._save_everywhere(colleague, [*edited, added])
        expected = self._work_of(colleague)

        def copy_back(paths: list[str]) -> None:
            for path in paths:
                (device.folder / path).parent.mkdir(exist_ok=True)
                shutil.copy2(backup / path, device.folder / path)

        # The first part stays below every threshold, so it counts as an edit until the answer undoes it.
        early = edited[: self._random.choice((0, 4))]
        if early:
            with self._users.changing(device, "copies a part of a backup", _WORK):
                copy_back(early)
                for path in (added, *twins):
                    (device.folder / path).unlink()
                (device.folder / emptied).write_bytes(b"")
            await self._converge()
            # Neither the earlier loss of its content nor a new copy of another file excuses a deletion.
            self._users.delete(device, emptied)
            self._copy(device, original, "new-terms")
            await self._converge()
        self._trace.event(device.name, "copies a backup over newer work")
        late = [*edited[len(early) :], deleted]
        copy_back(late)
        (device.folder / added).unlink(missing_ok=True)
        self._users.note_change(device, [*late, added, parent_of(deleted)])
        self._disturb(device)
        deadline = LOOP.now + PATIENCE_SECONDS
        while self._work_of(device) != expected or self._work_of(colleague) != expected:
            if LOOP.now > deadline:
                self._trace.fail(
                    "accident not undone", f"{device.name} has {describe(self._work_of(device))}"
                )
                return
            await asyncio.sleep(3)
            await self._recover(device)
            status = await device.status()
            for question in status.questions if status else ():
                if "restore" in question.answers:
                    self._trace.event(device.name, "answers restore", question.message)
                    try:
                        await device.call("sync.answer", shared=SHARE, answer="restore")
                    except TrimaranError as error:
                        self._trace.event(device.name, "gets an error", f"{error.code}: {error.message}")
        await self._end_question(device)

    async def _end_question(self, device: Device) -> None:
        """Accept the losses that a "restore" has left in the question, provided that no device has their content."""
        device.disk.trap = None
        # A crash may have come between the restore and its record, so the user first answers once more.
        for answer in ("restore", "delete"):
            await self._recover(device)
            await asyncio.sleep(15)
            status = await device.status()
            remaining = (
                [question for question in status.questions if question.published_count] if status else []
            )
            if not remaining:
                return
            if answer == "delete":
                self._trace.event(device.name, "accepts the remaining losses")
                for path in remaining[0].published_paths:
                    if self._observer.can_restore(path.removeprefix(f"{device.folder}/")):
                        self._trace.fail("accident not undone", f"the question about {path} stays open")
            with suppress(TrimaranError):
                await device.call("sync.answer", shared=SHARE, answer=answer)

    def _copy(self, device: Device, source: str, target: str) -> None:
        with self._users.changing(device, "copies", source, target):
            shutil.copy(device.folder / source, device.folder / target)
            os.utime(device.folder / target, ns=(time.time_ns(), time.time_ns()))

    async def _save_everywhere(self, author: Device, paths: list[str]) -> None:
        for path in paths:
            self._users.save(author, path)
        await self._converge()

    def _work_of(self, device: Device) -> Tree:
        return {path: entry for path, entry in self._observer.read(device).items() if is_within(path, _WORK)}

    async def _remove_ignore_rule(self, device: Device, colleague: Device) -> None:
        self._users.save(colleague, _SHARED_FILE)
        await self._set_rules(colleague, "", device)
        await self._set_rules(colleague, "raw-*", device)
        for writer in self._writers:
            writer.ignored = {_SHARED_FILE, _PRIVATE_FILE}
        self._trace.event(device.name, "deletes an ignored file")
        (device.folder / _SHARED_FILE).unlink()
        self._users.save(device, _PRIVATE_FILE)
        self._disturb(device)
        await self._edit(self._random.choice(self._writers))
        await self._set_rules(colleague, "*.log", device)
        for writer in self._writers:
            writer.ignored = {_PRIVATE_FILE}

    async def _set_rules(self, author: Device, rules: str, receiver: Device) -> None:
        """Write the ignore file, and wait until another device has it."""
        self._trace.note(author.name, f"ignores {rules!r}")
        (author.folder / IGNORE_FILE).write_text(rules)
        author.disk.touched.add(str(author.folder / IGNORE_FILE))
        author.disk.changed.set()
        received, deadline = receiver.folder / IGNORE_FILE, LOOP.now + PATIENCE_SECONDS
        while not received.exists() or received.read_text() != rules:
            if LOOP.now > deadline:
                self._trace.fail("no liveness", f"{receiver.name} lacks the ignore file")
                return
            await asyncio.sleep(2)
            await self._converge()

    async def _send_only(self, device: Device, colleague: Device) -> None:
        if device.excludes or not all(map(device.syncs, self._observer.read(device))):
            return  # `sync add` would reject the folder.
        if not all(all(map(other.syncs, self._observer.read(other))) for other in self._writers):
            # If a file replaced the directory of a private file, its device would publish a conflict copy of the
            # directory, and a send-only folder stops at any version of another device.
            return
        # `sync add` deliberately downloads a folder anew if none of its files is left. No user touches this one.
        await self._set_rules(colleague, "", device)
        await self._converge()
        self._trace.event(device.name, "becomes send-only")
        device.mode = "send-only"
        await device.add_folder()
        for _ in range(2):
            self._disturb(device)
            await self._edit(device)
        await self._converge()
        # The folder must not undo a colleague's work, which it does not download.
        await self._edit(colleague)
        await self._edit(device)
        await self._observer.check_status(device)
        self._trace.note(device.name, "becomes two-way")
        device.mode = "two-way"
        await device.add_folder()


def _replace_entries(directory: Path, source: Path) -> None:
    """Replace the entries of a directory by those of `source`, which is left empty.

    The directory and its metadata directory keep their inodes. A checkpoint cannot restore those, and the next seed's
    daemon compares them.
    """
    for entry in sorted(directory.iterdir()):
        if entry.name == METADATA_FOLDER and (source / entry.name).is_dir():
            _replace_entries(entry, source / entry.name)
            (source / entry.name).rmdir()
        elif entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()
    for entry in sorted(source.iterdir()):
        entry.rename(directory / entry.name)
