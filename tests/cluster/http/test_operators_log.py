"""Tests that the operator audit log records the outcome of each action."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.consensus import MembershipUnknownError
from testkit.trackers.in_memory import running


async def test_the_outcome_is_done_rejected_or_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: object, **__: object) -> None:
        raise MembershipUnknownError("no answer in time")

    async with running(tmp_path, 2) as trackers:
        monkeypatch.setattr(trackers[0].consensus, "remove_node", time_out)
        await trackers.user("ben")
        await trackers.call("PUT", "/v1/cluster/users/ben/disabled")
        await trackers.call("PUT", "/v1/cluster/users/nobody/disabled")
        await trackers.call("DELETE", "/v1/cluster/nodes/n2")
        acts = (await trackers.call("GET", "/v1/cluster/log", node=1)).json["entries"]
    assert [(*act["parameters"].values(), act["outcome"]) for act in acts] == [
        ("n2", None),
        ("nobody", "rejected"),
        ("ben", "done"),
    ]
