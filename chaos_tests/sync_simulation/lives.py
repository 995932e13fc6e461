"""The stages in the life of a two-way folder in which it does not publish. `ConsentOracle` judges each."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from peer.patterns import Patterns
from trimaran.errors import TrimaranError
from trimaran.reports import Answer, Question, SyncState

from .consent_oracle import LIFE, ConsentOracle
from .device import GROUP, NAME, SHARE, Device
from .loop import LOOP
from .observer import PATIENCE_SECONDS, Observer
from .trace import Trace
from .users import Users

_KIND: Final = "earlier-changes"
_NOTICE_SECONDS: Final = 8.0  # An online daemon hears of a change of its membership within this time.


@dataclass
class Life:
    """Plays stages for `_device`, which belongs to a member. `_owner` is the device of the group's owner."""

    _random: random.Random
    _device: Device
    _owner: Device
    _users: Users  # They work in `LIFE`, and report to `_oracle`.
    _other_users: Users  # They work everywhere else.
    _oracle: ConsentOracle
    _observer: Observer
    _trace: Trace
    _disturb: Callable[[Device], None]  # Makes a device crash or run out of space soon, or does nothing.
    _disconnect: Callable[[Device], None]
    _recover: Callable[
        [Device], Awaitable[None]
    ]  # Restarts a device if need be, connects it, and gives it space.
    _readmit: Callable[[Device], Awaitable[None]]  # Makes its user a member, without the device's help.
    _converge: Callable[[], Awaitable[None]]  # Ends the faults, and checks the outcome.

    async def play(self) -> None:
        stages = (
            self._stop,
            self._download,
            self._share_by_hand,
            self._only_receive,
            self._pause,
            self._deselect,
            self._demote,
            self._remove,
            self._remove,
        )
        for stage in self._random.choices(stages, k=self._random.choice((1, 2))):
            if not (self._observer.has_head(self._device) and self._observer.has_head(self._owner)):
                return  # The run has ended in a state that needs a user's decision.
            # No user touches the first file, because `sync add` downloads a folder anew if none of its files is left.
            self._other_users.save(self._owner, "keep")
            for path in ("a", "b.txt", "d/a", "d/c", "e/f/a"):
                self._users.save(self._owner, f"{LIFE}/{path}")
            await self._converge()
            self._oracle.begin(self._device, self._observer.head_tree())
            await stage()

    # --- Stages that end with `sync add` ---

    async def _stop(self) -> None:
        await self._run("stops syncing", "sync.remove", shared=SHARE)
        await self._work()
        await self._add_again()

    async def _download(self) -> None:
        device = self._device
        # After a withdrawal, this may be the only device that serves a file.
        if self._has_private_files() or self._owner.unserved_paths():
            await self._stop()
            return
        await self._run("forgets the share", "client.unshare", shared=SHARE, force=True)
        # The folder keeps its inode, which a checkpoint cannot restore.
        for entry in sorted(device.folder.iterdir()):
            if entry.is_dir():
                shutil.rmtree(entry)
            else:
                entry.unlink()
        await self._run(
            "downloads the share",
            "client.get",
            group=GROUP,
            name=NAME,
            to=str(device.folder.parent),
            choices={},
        )
        await self._work()
        await self._add_again()

    async def _share_by_hand(self) -> None:
        await self._run("stops syncing", "sync.remove", shared=SHARE)
        # `share` also rejects a file that an ignore rule has covered before.
        if not self._has_private_files() and not self._device.ignored:
            await self._run(
                "shares by hand", "client.share", path=str(self._device.folder), group=GROUP, replace=True
            )
        await self._work()
        await self._add_again()

    async def _only_receive(self) -> None:
        await self._run("only receives", "sync.add", shared=SHARE, mode="receive-only")
        await self._work()
        await self._add_again()

    async def _add_again(self) -> None:
        device = self._device
        asks = self._random.random() < 0.5
        # A folder without the guard has `allow_mass_deletion`.
        self._oracle.add_again(allows_deletions=not device.has_guard)
        self._disturb(device)
        await self._run(
            "adds the folder again",
            "sync.add",
            shared=SHARE,
            path=str(device.folder),
            mode="two-way",
            ask_about_deletions=asks,
        )
        if asks:
            await self._answer("share" if self._random.random() < 0.5 else "restore")
        await self._finish()

    # --- Stages in which the folder stays added ---

    async def _pause(self) -> None:
        await self._run("pauses", "sync.pause", shared=SHARE)
        await self._work()
        await self._run("repeats `sync add`", "sync.add", shared=SHARE, path=str(self._device.folder))
        self._oracle.consent(to_deletions=True)
        await self._run("resumes", "sync.resume", shared=SHARE)
        await self._finish()

    async def _deselect(self) -> None:
        """Delete an excluded directory, or its parent, and then select it again."""
        device, excluded = self._device, f"{LIFE}/e/f"
        await self._run("excludes a directory", "sync.add", shared=SHARE, exclude=(f"/{excluded}",))
        if (device.folder / excluded).is_dir():
            self._oracle.begin(device, self._observer.head_tree(), within=excluded)
            self._users.delete(device, self._random.choice((excluded, f"{LIFE}/e")))
        await asyncio.sleep(_NOTICE_SECONDS)
        await self._wait("the folder settles", self._has_settled)
        await self._run(
            "selects it again", "sync.select", shared=SHARE, path=str(device.folder), add=(excluded,)
        )
        await self._finish()

    async def _demote(self) -> None:
        is_missed = self._maybe_leave()
        for role in ("member", "reader"):  # An admin cannot become a reader in one step.
            await self._administer("members.role", role=role)
        await asyncio.sleep(_NOTICE_SECONDS)
        await self._work()
        if is_missed:
            self._oracle.consent(to_deletions=True)
        await self._administer("members.role", role="member")
        await self._recover(self._device)
        await (self._finish() if is_missed else self._decide())

    async def _remove(self) -> None:
        is_missed = self._maybe_leave()
        await self._administer("members.remove")
        await asyncio.sleep(_NOTICE_SECONDS)
        await self._work()
        if not is_missed and self._random.random() < 0.5:
            self._disconnect(self._device)
        self._trace.event(self._device.name, "is admitted again")
        await self._readmit(self._device)
        await self._decide()

    async def _decide(self) -> None:
        """Check that one question holds the changes of the gap, while later ones are published, and answer it."""
        device = self._device
        self._disturb(device)
        await self._wait("a question", self._questions)
        later = f"later-{LOOP.now:.0f}"
        self._other_users.save(device, later)
        await self._colleague_works()

        async def has_arrived() -> bool:
            return later in self._observer.head_tree()

        await self._wait("the later work is published", has_arrived)
        if self._random.random() < 0.5:
            await self._run("repeats `sync add`", "sync.add", shared=SHARE, path=str(device.folder))
        status = await device.status()
        if status and any(question.kind not in (_KIND, "secrets") for question in status.questions):
            self._trace.fail("several questions", [question.kind for question in status.questions])
        answer: Answer = self._random.choice(("share", "restore", "ignore"))
        excluded = status.exclude if status else ()
        self._disturb(device)
        await self._answer(answer)
        if answer == "ignore":
            await self._wait("the folder settles", self._has_settled)
            await self._run(
                "selects all paths again", "sync.add", shared=SHARE, reset=("exclude",), exclude=excluded
            )
            await self._wait("the question returns", self._questions)
            await self._answer("restore")
        await self._finish()

    # --- What the users do ---

    async def _work(self) -> None:
        """Let the user change files, and then perhaps the colleague too."""
        device = self._device
        for _ in range(self._random.randint(1, 5)):
            self._users.edit(device)
            await asyncio.sleep(self._random.random())
        await self._colleague_works()
        self._users.save(device, f"{LIFE}/own")

    async def _colleague_works(self) -> None:
        if self._random.random() < 0.4:
            for _ in range(self._random.randint(1, 3)):
                self._users.edit(self._owner)
                await asyncio.sleep(self._random.random() * 2)

    def _maybe_leave(self) -> bool:
        """Perhaps take the device offline, so that it misses what follows. Return whether it is."""
        if is_missed := self._random.random() < 0.5:
            self._disconnect(self._device)
        return is_missed

    async def _administer(self, method: str, **arguments: object) -> None:
        self._trace.event(self._owner.name, f"runs {method}", *arguments.values())
        await self._owner.call(method, group=GROUP, user=self._device.name, **arguments)

    async def _run(self, action: str, method: str, **arguments: object) -> None:
        """Run a command on the device, again and again if a fault makes it fail."""
        self._trace.event(self._device.name, action)

        async def succeeds() -> bool:
            try:
                await self._device.call(method, **arguments)
            except (TrimaranError, OSError) as error:
                self._trace.note(self._device.name, f"  {method} fails:", error)
                return False
            return True

        await self._wait(f"{method} succeeds", succeeds)

    async def _answer(self, answer: Answer) -> None:
        """Answer the question until it stays away. A crash can bring it back."""
        device = self._device

        async def is_answered() -> bool:
            for question in await self._questions():
                self._trace.event(device.name, f"answers {answer} after a gap", question.message)
                if answer == "share":
                    self._oracle.consent(to_deletions=True)
                with suppress(TrimaranError, OSError):
                    await device.call("sync.answer", shared=SHARE, answer=answer, question=question.id)
                return False
            return await self._has_settled()

        await self._wait("the question ends", is_answered)
        device.disk.trap = None
        await self._wait("the question stays away", is_answered)

    # --- Waiting ---

    async def _finish(self) -> None:
        await self._converge()
        self._oracle.end(self._observer.head_tree())

    async def _questions(self) -> list[Question]:
        status = await self._device.status()
        return [question for question in status.questions if question.kind == _KIND] if status else []

    async def _has_settled(self) -> bool:
        status = await self._device.status()
        settled = (SyncState.UP_TO_DATE, SyncState.NEEDS_ANSWER, SyncState.PARTIAL)
        if status is None or status.sync_state not in settled:
            return False
        # The changes that the user has excluded stay listed.
        excluded = Patterns(status.exclude)
        return all(excluded.match(path.removeprefix(f"{status.folder}/")) for path in status.unpublished)

    def _has_private_files(self) -> bool:
        return self._device.excludes or not all(map(self._device.syncs, self._observer.read(self._device)))

    async def _wait(self, what: str, condition: Callable[[], Awaitable[object]]) -> None:
        """Wait for a condition, and meanwhile end the device's faults."""
        deadline = LOOP.now + PATIENCE_SECONDS
        await self._recover(self._device)
        while not (self._device.is_running and await condition()):
            if LOOP.now > deadline:
                self._trace.fail("no liveness", f"{self._device.name} waits in vain until {what}")
            await asyncio.sleep(2)
            await self._recover(self._device)
