"""Garbage collection after a snapshot has replaced the state."""

from __future__ import annotations

import gc

from cluster.node.process import freeze_restored_state


def test_restored_state_is_excluded_from_garbage_collection() -> None:
    notified: list[str] = []
    kept = [[number] for number in range(1000)]
    gc.collect()
    freeze_restored_state(lambda: notified.append("notified"))
    assert notified == ["notified"], "subscribers must be notified"
    assert not any(tracked is kept for tracked in gc.get_objects())
