"""The group view agrees with the trackers, in whatever order listings, events and responses arrive."""

from __future__ import annotations

import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from test_tracker_agent import SettingsInMemory, agent_of

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, Unavailable
from peer.home.records import GroupKey
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import EARLIER_GROUP, GroupView, GroupViews, load_views
from state_machine import commands as c
from state_machine import limits, queries
from state_machine.state.state import State
from testkit.tls import ca_file
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.tasks import TaskSet


def version(name: str, content: int, **fields: Any) -> c.PublishVersion:
    return c.PublishVersion("boats", name, "file", 1, 1, 16384, f"{content:064x}", True, **fields)


def labels(versions: Any) -> list[tuple[int, str, int]]:
    return [(listed.version_id, listed.name, listed.version) for listed in versions or ()]


def agrees(view: GroupView, state: State) -> bool:
    """Return whether the view has exactly the trackers' shares and histories."""
    histories = {name: queries.list_versions(state, "boats", name) for name in state.files.rows("boats")}
    return (
        view.is_loaded
        and len(view.shares) == len(histories)
        and all(
            (head := view.by_name(name)) is not None
            and head.modified_revision == history[-1].modified_revision
            and labels(view.history(head.file_id)) == labels(history)
            for name, history in histories.items()
        )
    )


async def tracked_view(agent: TrackerAgent) -> GroupView:
    """Return the view of `boats`, and track every share that it gets."""

    def track_all(view: GroupView, share_ids: object) -> None:
        for share_id in list(view.shares):
            agent.views.track(view.key, share_id)

    agent.views.subscribe(track_all)
    await agent.ensure_token("boats")
    view = agent.views.by_name("boats")
    assert view is not None
    return view


async def change_something(client: TrackerClient, state: State, rng: random.Random) -> t.FileView | None:
    """Send a random write, and return the head in its response."""
    name, new_name = rng.sample("abcd", 2)
    numbers = [listed.number for listed in state.history("boats", name)]
    operations: list[Any] = [
        c.RenameFile("boats", name, new_name),
        c.RemoveVersion("boats", name, rng.choice(numbers or [1])),
        c.SetFileEditors("boats", name, rng.choice(["owner", "all"])),
        rng.choice([c.RemoveFile("boats", name), c.RestoreFile("boats", name)]),
        *(version(name, rng.randrange(9), is_automatic=True) for _ in range(4)),
    ]
    with suppress(ApiProblem):
        return getattr(await client.send(rng.choice(operations)), "file", None)
    return None


async def test_a_response_from_restored_trackers_does_not_look_like_a_deletion(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        login = await trackers.user("ana")
        await trackers.group("boats", login)
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=login) as client:
            snapshot = trackers.snapshot()
            head = (await client.send(version("a", 1))).file
            key = GroupKey("boats", 1)
            views = GroupViews(client, SettingsInMemory(), "ana", TaskSet())
            views.apply_listing(key, await client.list_files("boats"), stream_revision=0)
            trackers.restore(snapshot)
            assert await views.refresh(key, "a") is None
            assert views.get(key).by_name("a") == head
            assert (
                views.timeline(key) < client.position.timeline
            )  # So the trackers reject a version from this view.


@pytest.mark.parametrize("seed", range(3))
async def test_the_view_converges_with_a_lagging_stream_and_across_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(limits, "AUTOMATIC_VERSIONS_RETAINED", 2)
    rng, database, responses = random.Random(seed), SettingsInMemory(), list[t.FileView]()
    async with running(tmp_path) as trackers:
        ada, state = await trackers.user("ada"), trackers[0].machine.state
        await trackers.group("boats", ada)
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=ada) as client:
            for is_lagging in (False, True, False, True):
                async with agent_of(trackers, ada, database=database) as agent:
                    view = await tracked_view(agent)
                    with monkeypatch.context() as burst:
                        burst.setattr(trackers[0].service.hub, "_is_full", lambda _, lags=is_lagging: lags)
                        for _ in range(40):
                            if (head := await change_something(client, state, rng)) is not None:
                                responses.append(head)
                            if responses and rng.random() < 0.5:  # A response may be replayed much later.
                                agent.views.apply(view.key, rng.choice(responses[-3:]))
                            if rng.random() < 0.1:
                                name = rng.choice("abcd")
                                assert await agent.views.refresh(view.key, name) == view.by_name(name)
                    await until(lambda view=view: agrees(view, state))
                for _ in range(5):
                    await change_something(client, state, rng)


async def test_a_history_is_fetched_only_after_missed_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, database, list_versions = list[str](), SettingsInMemory(), TrackerClient.list_versions

    async def counted(client: TrackerClient, group: str, name: str, **query: Any) -> Any:
        requests.append(name)
        return await list_versions(client, group, name, **query)

    monkeypatch.setattr(TrackerClient, "list_versions", counted)
    async with running(tmp_path) as trackers:
        ada, state = await trackers.user("ada"), trackers[0].machine.state
        await trackers.group("boats", ada)
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=ada) as client:
            async with agent_of(trackers, ada, database=database) as agent:
                view = await tracked_view(agent)
                await until(lambda: view.is_loaded)
                for content in range(6):
                    await client.send(version("ab"[content % 2], content))
                await client.send(c.RemoveVersion("boats", "a", 1))
                await client.rename_file("boats", "a", "c")
                await client.rename_file("boats", "c", "a")
                await until(lambda: agrees(view, state))
            await client.send(c.RemoveVersion("boats", "b", 2))
            async with agent_of(trackers, ada, database=database) as agent:
                view = await tracked_view(agent)
                await until(lambda: agrees(view, state))
    assert requests == ["b"]


async def test_waiting_for_histories_ignores_an_outage_that_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unreachable(client: TrackerClient, group: str, name: str, **query: Any) -> Any:
        raise Unavailable("no tracker is reachable")

    async with running(tmp_path) as trackers:
        ada = await trackers.user("ada")
        await trackers.group("boats", ada)
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=ada) as client:
            await client.send(version("a", 1))
            head = (await client.send(version("a", 2))).file
            listing = await client.list_files("boats")
            async with agent_of(trackers, ada) as agent:
                with monkeypatch.context() as outage:
                    outage.setattr(TrackerClient, "list_versions", unreachable)
                    view = await tracked_view(agent)
                    await until(lambda: view.is_loaded)
                    await agent.views.wait_for_histories(view.key)
                    assert view.history(head.file_id) is None
                    agent.views.mark_stale("boats")
                agent.views.apply_listing(view.key, listing, listing.revision)
                await agent.views.wait_for_histories(view.key)
                assert len(view.history(head.file_id) or ()) == 2


async def test_a_history_is_fetched_again_after_an_unexpected_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_versions = TrackerClient.list_versions

    async def fail_once(client: TrackerClient, group: str, name: str, **query: Any) -> Any:
        monkeypatch.setattr(TrackerClient, "list_versions", list_versions)
        raise RuntimeError("a bug")

    monkeypatch.setattr("peer.tracker.retries.RETRY_SECONDS", 0.01)
    async with running(tmp_path) as trackers:
        ada = await trackers.user("ada")
        await trackers.group("boats", ada)
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=ada) as client:
            await client.send(version("a", 1))
            head = (await client.send(version("a", 2))).file
            monkeypatch.setattr(TrackerClient, "list_versions", fail_once)
            async with agent_of(trackers, ada) as agent:
                view = await tracked_view(agent)
                await until(lambda: view.is_loaded)
                await agent.views.wait_for_histories(view.key)
                assert len(view.history(head.file_id) or ()) == 2


async def test_a_later_group_of_the_same_name_gets_its_own_view(tmp_path: Path) -> None:
    database = SettingsInMemory()
    async with running(tmp_path) as trackers:
        ada = await trackers.user("ada")
        await trackers.group("boats", ada)
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=ada) as client:
            await client.send(version("old", 1))
            async with agent_of(trackers, ada, database=database) as agent:
                first = await tracked_view(agent)
                await until(lambda: first.is_loaded)
            await client.send(c.DeleteGroup("boats"))
            await client.create_group("boats")
            await client.send(version("new", 2))
        async with agent_of(trackers, ada, database=database) as agent:
            old = agent.views.get(first.key)
            assert (old.is_loaded, len(old.shares)) == (False, 1)
            agent.join_group("boats")
            await until(lambda: agent.views.by_name("boats").by_name("new"))
            assert (old.lost_reason, old.shares) == (EARLIER_GROUP, {})
            assert agent.views.get(GroupKey("boats", 0)).lost_reason == EARLIER_GROUP


async def test_one_publisher_cannot_push_the_shares_of_others_out_of_the_saved_view(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.tracker.group_view.UNTRACKED_SAVED_MAX", 4)
    database: Any = SettingsInMemory()
    async with running(tmp_path) as trackers:
        ada, mal = await trackers.user("ada"), await trackers.user("mal")
        await trackers.group("boats", ada, {"mal": mal})
        async with TrackerClient([trackers[0].url], ca=ca_file(), login=ada) as client:
            await client.send(version("plan", 99))
            flood = [
                await client.with_login(mal).send(version(f"junk{number}", number)) for number in range(10)
            ]
        async with agent_of(trackers, ada, database=database) as agent:
            agent.join_group("boats")
            await until(lambda: agent.views.by_name("boats") and agent.views.by_name("boats").is_loaded)
            agent.views.track(agent.views.by_name("boats").key, flood[0].file.file_id)
    saved = load_views(database, "ada")["boats"]
    assert {head.name for head in saved.shares.values()} == {"plan", "junk0", "junk7", "junk8", "junk9"}
    assert not load_views(database, "mal")
