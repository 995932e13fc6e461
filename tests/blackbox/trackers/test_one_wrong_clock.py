"""One of three trackers has a wrong clock, set with libfaketime. Clients contact it first, and are unaffected."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from nodes import three_nodes
from rig import Process

pytestmark = pytest.mark.slow

FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)


@pytest.mark.long
@pytest.mark.skipif(FAKETIME is None, reason="libfaketime is not installed (Debian: faketime)")
@pytest.mark.parametrize(
    "offsets", [["+2y"], pytest.param(["+5m", "-3h", "+2y", "-2y"], marks=pytest.mark.long)], ids=",".join
)
def test_sharing_and_downloading_work_despite_one_wrong_clock(tmp_path: Path, offsets: list[str]) -> None:
    with three_nodes(tmp_path / "trackers") as nodes:
        ana, ben = nodes.person("ana"), nodes.person("ben")
        ana.ok("group", "create", "crew")
        ben.ok("group", "join", "crew")
        ana.ok("member", "accept", "crew", "ben")
        ana.start_peer()
        try:
            for offset in offsets:
                nodes.kill("n1")
                clock = {"LD_PRELOAD": str(FAKETIME), "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
                nodes.running["n1"] = Process(
                    ["tracker", "run", "--data-dir", str(nodes.folder("n1"))], clock
                )
                file = tmp_path / f"file{offset}"
                file.write_bytes(os.urandom(100_000))
                ben.ok("login", "ben")
                ana.ok("share", str(file), "--group", "crew")
                ben.ok("get", f"crew/{file.name}", "-o", str(tmp_path / "copy"))
                assert {row["state"] for row in ana.ok("transfer", "list")} == {"complete"}, offset
        finally:
            ana.stop_peer()
