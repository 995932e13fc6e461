"""The home's tracker behind a router that changes its external address or stops responding."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.api.certificates import load_certificate, new_key
from cluster.api.logins import new_login
from cluster.client.link_addresses import addresses_for_link
from cluster.node.certificates.authority import covers_hosts
from peer.embedded_tracker.node import (
    TrackerNetwork,
    create_tracker,
    running_tracker,
    tracker_external_url,
    tracker_report,
)
from peer.home.account import tracker_client
from peer.home.saved_login import save_pending_login
from peer.router.mapping import Mapping
from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import Watchdog
from testkit.network.ports import free_base_port
from testkit.waiting import until
from trimaran_cli.common_options import CommonOptions


async def test_invites_track_the_external_address_of_the_router(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = "11.0.0.1"

    async def router(port: int, outside_port: int, seconds: int) -> Mapping:
        if not host:
            raise OSError("it does not answer")
        return Mapping(host, 7000, seconds)

    for name, value in {
        "nat_pmp.request_mapping": router,
        "upnp.request_mapping": router,
        "RENEW_SECONDS_MIN": 0.05,
    }.items():
        monkeypatch.setattr(f"peer.router.port_mapping.{name}", value)
    monkeypatch.setattr("peer.router.port_mapping.RENEW_SECONDS", 0)
    common = create_tracker(CommonOptions(home=tmp_path), free_base_port(1))
    save_pending_login(tmp_path, "ana", new_login(new_key(), "pc"))

    async with (
        running_tracker(
            tmp_path,
            Supervisor(Watchdog(5.0)),
            TrackerNetwork(map_port=True, advertise=(), lan_discovery=False, dht_discovery=False),
            on_set_aside=lambda: None,
        ),
        tracker_client(common) as client,
    ):

        async def is_in_links() -> bool:
            return (await addresses_for_link(client))[0] == f"https://{host}:7000"

        assert tracker_external_url(tmp_path) == "https://11.0.0.1:7000"
        assert await is_in_links()
        host = "11.0.0.2"
        await until(is_in_links)
        assert covers_hosts(load_certificate(tmp_path / "tracker/tls/node.pem"), [host])

        host = ""
        await until(lambda: not tracker_external_url(tmp_path))
        assert "only in this network" in tracker_report(tmp_path, node_ids=())
