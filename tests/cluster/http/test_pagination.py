"""Tests that pages are bounded in rows and bytes, and that the client reassembles them."""

from __future__ import annotations

import typing
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.api import types as t
from cluster.api.routes import ROUTES
from cluster.client.client import TrackerClient
from state_machine import codec
from state_machine import commands as c
from state_machine.state.meter import METER
from state_machine.state.rows import Peer, SwarmEntry, swarm_key
from testkit.logins import peer_id, peer_of
from testkit.tls import ca_file, node_folder
from testkit.trackers.in_memory import Trackers, file_body, manifest_id, running

FILES = "/v1/groups/boats/files"
# These routes need no pagination, because a limit in the state or the handler keeps their lists short.
SHORT_LISTS = {
    "list_sources",  # At most 64 devices, and the manifest ids of one history.
    *("status", "list_nodes", "list_operators", "list_signing_keys"),
    *("list_controllers", "list_replicas", "list_unconfirmed_peers"),
    *("show_risk", "count_last_copies", "show_swarm"),
}


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    """The monotonic clock is frozen, so each user has exactly one burst of 10,000 rows."""
    async with running(tmp_path, changes={"user_rows_per_second": 1000}, monotonic=lambda: 0.0) as started:
        started.ana = await started.user("ana")
        await started.group("boats", started.ana)
        yield started


@pytest.fixture
async def client(trackers: Trackers) -> AsyncIterator[TrackerClient]:
    async with TrackerClient([trackers[0].url], ca=ca_file(), login=trackers.ana) as opened:
        yield opened


@pytest.fixture
async def operator(trackers: Trackers) -> AsyncIterator[TrackerClient]:
    certificate = node_folder().operator, node_folder().operator_key
    async with TrackerClient([trackers[0].url], ca=ca_file(), client_certificate=certificate) as opened:
        yield opened


def publish(trackers: Trackers, names: list[str], message: str = "") -> None:
    """Apply the commands directly to the only node's state machine, which is much faster than the log."""
    commands = [
        c.PublishVersion(
            "boats", name, "file", 1, 1, 16384, manifest_id(name), True, "ana", 0, 0, message=message
        )
        for name in names
    ]
    trackers[0].machine.apply([codec.encode(command) for command in commands])


def test_every_list_that_can_grow_is_paginated() -> None:
    unpaged = {
        route.name
        for route in ROUTES
        if route.method == "GET"
        and route.response_type is not None
        and "next" not in route.response_type.__struct_fields__
        for field in msgspec.structs.fields(route.response_type)
        if typing.get_origin(field.type) is list
    }
    assert unpaged == SHORT_LISTS


async def test_a_page_is_bounded_in_bytes(trackers: Trackers, client: TrackerClient) -> None:
    names = ['"' * 250 + f"{number:04}" for number in range(1500)]
    publish(trackers, names[::-1], message="\N{ROCKET}" * 200)
    assert len((await trackers.call("GET", FILES, login=trackers.ana)).body) < 1.01 * (1 << 20)
    assert [file.name for file in (await client.list_files("boats")).files] == names


async def test_pages_of_any_size_add_up_to_the_same_lists(
    operator: TrackerClient, trackers: Trackers, client: TrackerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(trackers, ["hull", "mast", "gone", "lost"])
    await client.publish_file(c.PublishVersion("boats", "hull", **file_body("second", replace=True)))
    for name in ("ben", "cy", "dan", "eve"):
        login = await trackers.user(name)
        await trackers.group(f"{name}s", login)
        await trackers.call("POST", "/v1/groups/boats/join-requests", login=login)
        await client.send(c.RequestJoin(f"{name}s"))
    for name in ("laptop", "desktop"):
        login = await trackers.login("ana", device=name)
        peer = peer_of(login)
        updates = [
            {
                "group": "boats",
                "name": file,
                "manifest_id": manifest_id(file),
                "complete": True,
                "is_in_replica": True,
            }
            for file in ("mast", "gone", "lost")
        ]
        await trackers.announce(peer, login, updates=updates)
        await client.with_login(login).send(c.PutReplica("boats", peer))
        claims = (("gone", 1), ("lost", 1))
        await client.with_login(login).change_claims("boats", peer, claims)
    for user, file in (("ben", "gone"), ("cy", "lost")):
        await client.send(c.AcceptRequest("boats", user))
        await client.remove_file("boats", file)
        await operator.enable_user(user)
    lists: dict[str, Callable[[], Awaitable[Any]]] = {
        "files": lambda: client.list_files("boats", copies=True),
        "versions": lambda: client.list_versions("boats", "hull"),
        "members": lambda: client.list_members("boats"),
        "group": lambda: client.show_group("boats"),
        "requests": lambda: client.list_join_requests("boats"),
        "log": lambda: client.group_log("boats"),
        "revocations": lambda: client.list_revocations("boats"),
        "removed": lambda: client.list_removed("boats"),
        "copies": lambda: client.send(t.ListCopies("boats", "mast")),
        "peers": client.list_peers,
        "groups": client.list_groups,
        "own groups": client.list_own_groups,
        "all groups": operator.list_all_groups,
        "users": operator.list_users,
        "operators' log": operator.operators_log,
        "export": lambda: operator.export_user("ana"),
    }
    calls = trackers[0].service.metrics.record_request
    for name, call in lists.items():
        whole, pages = await call(), []
        with monkeypatch.context() as patch:
            patch.setattr("cluster.http.pagination.PAGE_ROWS_MAX", 1)
            patch.setattr(
                trackers[0].service.metrics,
                "record_request",
                lambda *arguments: pages.append(calls(*arguments)),  # noqa: B023
            )
            joined = await call()
        assert len(pages) > 1, name
        assert msgspec.structs.replace(joined, revision=0, last_revision=0) == msgspec.structs.replace(
            whole, revision=0, last_revision=0
        ), name


async def test_a_file_that_is_renamed_between_two_pages_is_listed_once(
    trackers: Trackers, client: TrackerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.http.pagination.PAGE_ROWS_MAX", 2)
    publish(trackers, ["b", "c", "x", "y"])
    first = (await trackers.call("GET", FILES, login=trackers.ana)).json
    await client.rename_file("boats", "y", "a")
    await client.rename_file("boats", "b", "z")
    second = (await trackers.call("GET", f"{FILES}?cursor={first['next']}", login=trackers.ana)).json
    assert [file["name"] for file in first["files"] + second["files"]] == ["b", "c", "x", "a"]
    assert not second["next"]
    assert (await trackers.call("GET", f"{FILES}?cursor=x", login=trackers.ana)).json["field"] == "cursor"


async def test_revocations_are_listed_although_the_quota_is_used_up(
    trackers: Trackers, client: TrackerClient
) -> None:
    names = [f"f{number}" for number in range(900)]
    publish(trackers, names)
    removals = [c.RemoveFile("boats", name, "ana", 0, 1 << 50) for name in names[:600]]
    trackers[0].machine.apply([codec.encode(command) for command in removals])
    while (await trackers.call("GET", FILES, login=trackers.ana)).status == 200:
        pass
    assert len((await client.list_revocations("boats")).revocations) == 600


async def test_counting_seeders_ends_a_page_early_and_is_charged(trackers: Trackers) -> None:
    names, state = [f"f{number}" for number in range(190)], trackers[0].machine.state
    publish(trackers, names)
    for peer in (peer_id(str(number)) for number in range(1000)):
        state.peers.put(peer, Peer("ana", (), True, 1, 1))
        state.leases.put(peer, 1)
        for name in names:
            state.swarm_entries.put(swarm_key("boats", name, manifest_id(name)), peer, SwarmEntry(True))
    before = METER.accesses
    first = await trackers.call("GET", FILES, login=trackers.ana)
    assert METER.accesses - before < 110_000
    second = await trackers.call("GET", f"{FILES}?cursor={first.json['next']}", login=trackers.ana)
    files = first.json["files"] + second.json["files"]
    assert [(file["name"], file["seeders"]) for file in files] == [
        (name, 1000) for name in names[: len(files)]
    ]
    assert (await trackers.call("GET", f"{FILES}?copies=true", login=trackers.ana)).code == "overloaded"
