"""Runs the hook of a synced folder for the version that a working copy has."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.planning.situation import Presence, RunHook, Situation
from peer.sync.scan.scanner import Scanner
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import TrimaranError

log = logging.getLogger("trimaran.peer.sync")


@dataclass(eq=False)
class HookRunner:
    _copies: WorkingCopies
    _scanner: Scanner
    _hooks: Hooks

    async def run_hook(self, live: LiveCopy, situation: Situation, step: RunHook) -> None:
        """Run the hook. The mark is saved only after a success, so a crash cannot lose a run."""
        copy, folder, local = live.copy, situation.folder, live.local
        assert folder is not None and copy.base is not None
        await self._scanner.scan(live)  # Earlier local changes must not be taken for the hook's output.
        if local.disk.presence is not Presence.PRESENT:
            return
        changed_before = {*local.disk.changes, *local.disk.added}
        failure = await self._hooks.run(folder, copy, step.mark)

        # What the hook writes, such as build output, is not a local change, and a mirror must not revert it.
        live.apply(transitions.finish_hook, copy.hook_mark, frozenset())
        try:
            await self._scanner.scan(live)
        except BaseException:
            live.apply(transitions.finish_hook, copy.hook_mark, copy.hook_output)
            raise
        output = frozenset({*local.disk.changes, *local.disk.added} - changed_before)
        live.apply(transitions.finish_hook, "" if failure else step.mark, output)
        await self._copies.save_if_possible(live)
        # Scan once more, so that the output is no longer listed as local changes.
        if output:
            await self._scanner.scan(live)
        if failure:
            raise TrimaranError(failure, code="hook-failed")
        log.info("%s@%d: the command succeeded", copy.label, copy.base.version)
