"""Tests the behaviour that operations derive from their declarations, and updates of group settings."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cluster.api.routes import ROUTES
from cluster.client.idempotency import new_idempotency_key
from state_machine.commands import GroupSettings, UpdateGroupSettings
from state_machine.schema.operations import SUPPLIED_FIELDS
from testkit.trackers.in_memory import Trackers, running

SETTINGS = "/v1/groups/boats/settings"


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    """ana owns boats, and ben is an admin."""
    async with running(tmp_path) as started:
        started.ana, started.ben = await started.user("ana"), await started.user("ben")
        await started.group("boats", started.ana, {"ben": started.ben})
        await started.member("boats", "ben", "promote", started.ana)
        yield started


def test_routes_have_distinct_names_and_paths() -> None:
    assert len({route.name for route in ROUTES}) == len(ROUTES)
    assert len({(route.method, route.path) for route in ROUTES}) == len(ROUTES)


def test_every_group_setting_can_be_updated() -> None:
    fields = set(UpdateGroupSettings.__struct_fields__) - SUPPLIED_FIELDS - {"group"}
    assert fields == set(GroupSettings.__struct_fields__)


async def test_a_client_cannot_choose_the_actor(trackers: Trackers) -> None:
    body = {"editors": "all", "actor": "ana"}
    reply = await trackers.call("PATCH", SETTINGS, body=body, login=trackers.ben)
    assert (reply.status, reply.json["field"]) == (400, "actor")
    reply = await trackers.call("DELETE", "/v1/groups/boats?actor=ana", login=trackers.ben)
    assert (reply.status, reply.json["reason"]) == (403, "owner_required")


async def test_an_idempotency_key_cannot_be_reused_with_another_query(trackers: Trackers) -> None:
    path, key = "/v1/groups/boats/removed/hull?file_id=", new_idempotency_key()
    codes = [
        (await trackers.call("DELETE", path + file_id, login=trackers.ana, key=key)).code for file_id in "112"
    ]
    assert codes == ["not-found", "not-found", "request-mismatch"]


async def test_settings_change_together_or_not_at_all(trackers: Trackers) -> None:
    async def settings() -> dict[str, object]:
        return (await trackers.call("GET", SETTINGS, login=trackers.ben)).json["settings"]

    before, changes = await settings(), {"replication_factor": 3, "editors": "all"}
    assert (await trackers.call("PATCH", SETTINGS, body=changes, login=trackers.ben)).status == 403
    assert await settings() == before
    assert (await trackers.call("PATCH", SETTINGS, body=changes, login=trackers.ana)).status == 200
    assert await settings() == before | changes
    reply = await trackers.call("PATCH", SETTINGS, body={"replication_factor": 1}, login=trackers.ben)
    assert reply.status == 200
    assert await settings() == before | changes | {"replication_factor": 1}
