"""Sets tags for the web UI. That may first download the version, so the browser can poll the progress, and cancel."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from cluster.api import types as t
from peer.rpc.dispatch import dispatch
from peer.rpc.host import Host
from peer.rpc.shares import references
from trimaran.errors import ConflictError, UnfinishedError
from trimaran.reports import Progress
from trimaran.tasks import cancel_and_wait


@dataclass(eq=False)
class Tagging:
    """The running requests, by the version that they name (GROUP/NAME@N). Use it only on the event loop."""

    _host: Host
    _tasks: dict[str, asyncio.Task[object]] = field(default_factory=dict)
    _progress: dict[str, Progress] = field(default_factory=dict)

    async def set_tag(self, shared: str, tag: str, previous: int = 0) -> object:
        """Create a tag, or move it away from the version `previous`, which the user has confirmed.

        Raises `TrimaranError`.
        """
        if shared in self._tasks:
            raise ConflictError(f"{shared} is being tagged already.", code="busy", hint="Wait for that.")
        task = self._tasks[shared] = asyncio.create_task(self._set_tag(shared, tag, previous))
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            del self._tasks[shared]
            self._progress.pop(shared, None)
        if task.cancelled():
            raise UnfinishedError("Tagging was cancelled.", code="cancelled")
        return task.result()

    async def _set_tag(self, shared: str, tag: str, previous: int) -> object:
        def save_progress(_callback: str, progress: Progress) -> None:
            self._progress[shared] = progress

        if previous:
            version = await references.resolve(self._host, shared, None)
            head = (await self._host.read(t.ShowFile(version.group, version.name))).file
            if head.tags.get(tag) not in (previous, version.version):
                raise ConflictError(
                    f"The tag {tag} has changed meanwhile, and was not moved.",
                    code="conflict",
                    hint="Try again.",
                )
        arguments = {"shared": shared, "tag": tag, "move": bool(previous)}
        return await dispatch(self._host, "client.tag", arguments, save_progress)

    async def progress(self, shared: str) -> Progress | None:
        return self._progress.get(shared)

    async def cancel(self, shared: str) -> None:
        if task := self._tasks.get(shared):
            await cancel_and_wait(task)
