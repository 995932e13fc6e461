"""The home's tracker behind a router that changes its address, or answers late."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.node.config import load_config
from peer.background.tracker import create_tracker, outside_url, running_tracker
from peer.home.kept_account import keep_new_account
from peer.router.protocols import Mapping
from testkit.ports import free_base_port
from testkit.waiting import until
from trimaran.home import tracker_folder
from trimaran_cli.common_options import CommonOptions


async def test_the_user_is_told_when_links_do_not_lead_to_the_tracker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = "11.0.0.1"

    def router(port: int, outside_port: int, seconds: int) -> Mapping:
        if not host:
            raise OSError("it does not answer")
        return Mapping(host, 7000, seconds)

    for name, value in {
        "nat_pmp": router,
        "upnp": router,
        "RENEW_SECONDS": 0,
        "RENEW_SECONDS_MIN": 0.05,
    }.items():
        monkeypatch.setattr(f"peer.router.port_mapping.{name}", value)
    common = create_tracker(CommonOptions(home=tmp_path), free_base_port(1))
    keep_new_account(tmp_path, "ana")

    async with running_tracker(common, map_port=True) as (common, outside):
        assert (outside_url(common), outside.report()) == ("https://11.0.0.1:7000", "")
        host = "11.0.0.2"
        await until(lambda: "new outside address 11.0.0.2:7000" in outside.report())
        host = "11.0.0.1"
        await until(lambda: not outside.report())

    host = ""
    async with running_tracker(common, map_port=True) as (common, outside):
        assert "only in this network" in outside.report()
        assert not outside_url(common)
        # Members who know the last address can return as soon as the router answers.
        assert "11.0.0.1" in load_config(tracker_folder(tmp_path), environment={}).http_hosts
