"""What `status` says of a group, and what `share --wait` promises. The trackers' part is in `test_keep.py`."""

from __future__ import annotations

import asyncio
import shutil
from typing import Any

import pytest
from test_keeping import DAY_MS, Crew, crew, write  # noqa: F401

from peer.verbs.copies import safety_of
from peer.verbs.perform import perform
from state_machine.state.rows import swarm_key
from testkit.peers.sessions import get, host_of
from testkit.trackers.in_memory import reachable, unreachable
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError

# ruff: noqa: F811

YES = "boats can lose any one computer."


async def says(crew: Crew, *parts: str) -> Any:
    """Wait until the sentence has these parts."""
    said = []

    async def has_parts() -> bool:
        said[:] = await safety_of(host_of(crew.running["ana"]), ["boats"], None)
        return all(part in said[0].sentence for part in parts)

    await until(has_parts, what=f"status says {parts}")
    assert said[0].can_lose_computer == said[0].sentence.startswith("boats can lose")
    return said[0]


async def test_status_asks_for_two_keepers_and_names_those_that_wait(crew: Crew) -> None:
    await crew.share(write(crew.folder / "model", weights=b"1"), wait=False)
    await get(await crew.on("eve"), "model", crew.folder / "eves")
    await says(crew, "it needs two keepers", "trimaran replica add boats")
    await crew.keeper("ben")
    await crew.until_kept("model", 1)
    await says(crew, "only ben/ben keeps it", "trimaran replica add boats")
    for user, machine in (("dan", "ben"), ("cho", "cho")):  # dan would not help
        await crew.on(user, machine)
        await crew.do(user, "replicas.add", group="boats", folder=crew.kept(user))
    await crew.do("ana", "groups.config", group="boats", changes={"replication_factor": 1})
    await says(crew, "trimaran replica approve boats cho/cho")
    await crew.do("ana", "replicas.approve", group="boats", device="cho/cho")
    await says(crew, "trimaran group config boats replication_factor 2")
    await crew.do("ana", "groups.config", group="boats", changes={"replication_factor": 2})
    assert (await says(crew, YES)).waiting_keepers == ["dan/ben"]


async def test_status_looks_at_each_version_that_a_computer_has(crew: Crew) -> None:
    ana, model = crew.running["ana"], crew.folder / "model"
    for content in (b"1", b"22"):  # the first is lost before there is a keeper
        await crew.share(write(model, weights=content), wait=False)
    await get(eve := await crew.on("eve"), "model", crew.folder / "eves")
    state = crew.peers.trackers[0].machine.state
    await until(lambda: any(row.complete for row in holdings_of(state, eve.identity.peer_id)))
    await crew.off("eve")
    await crew.share(write(model, weights=b"333"), wait=False)
    await crew.keeper("ben")
    await crew.keeper("cho")
    await crew.until_kept("model", 0, 0, 2)
    await says(crew, "version 2 of model", "Switch eve/eve on", "trimaran rm boats/model@2")
    await crew.on("eve")
    await says(crew, YES)

    for user in ("ben", "cho"):
        await crew.off(user)
    await crew.share(write(model, weights=b"4444"), wait=False)
    await says(crew, "Switch ben/ben, cho/cho on")
    await ana.unshare("boats", "model")
    shutil.rmtree(model)
    for user in ("ben", "cho"):
        await crew.on(user)
    await says(crew, "no computer has model", "trimaran restore boats/model@3")
    third = swarm_key("boats", "model", state.history("boats", "model")[2].manifest_id)
    await until(lambda: state.swarm_count(third).seeders == 2)
    await crew.do("ana", "client.restore", shared="boats/model@3")
    await says(crew, "boats can lose any one computer, but 1 earlier version is lost already.")

    await crew.off("ben")
    crew.let_pass("ben", 2 * DAY_MS)
    await says(crew, "only cho/cho keeps it", "Switch ben/ben on", "trimaran replica add boats")


async def test_yes_rests_only_on_keepers_that_run_and_an_admin_can_end_each_no(crew: Crew) -> None:
    model = write(crew.folder / "model", weights=b"1")
    await crew.keeper("ben")
    await crew.keeper("cho")
    await crew.share(model)
    await says(crew, YES)
    await crew.off("ben")
    await says(crew, "Switch ben/ben on", "trimaran replica remove boats ben/ben")
    await crew.keeper("dan")
    await crew.share(write(model, weights=b"22"))  # the spare takes it, and not the first version
    await says(crew, "version 1 of model", "Switch ben/ben on", "--remove ben/ben")

    await crew.off("cho")
    for user in ("ben", "cho"):
        await says(crew, f"--remove {user}/{user}")
        await crew.do("ana", "replicas.remove", group="boats", device=user)
    await crew.keeper("ana")
    await says(crew, "boats can lose any one computer, but 1 earlier version is lost already.")


async def test_an_admin_can_give_up_what_only_a_lost_computer_has(crew: Crew) -> None:
    await crew.keeper("ben")
    await crew.keeper("cho")
    await crew.on("eve")
    await crew.share(model := write(crew.folder / "model", weights=b"1"), "eve")
    for user in ("ben", "cho"):
        await crew.off(user)
    await crew.share(write(model, weights=b"22"), "eve", wait=False)
    state, eve = crew.peers.trackers[0].machine.state, crew.running["eve"].identity.peer_id
    second = swarm_key("boats", "model", state.history("boats", "model")[1].manifest_id)
    await until(lambda: state.holdings.get(second, eve))
    await crew.off("eve")
    for user in ("ben", "cho"):
        await crew.on(user)
    await says(crew, "Switch eve/eve on", "trimaran restore boats/model@1")
    await crew.do("ana", "client.restore", shared="boats/model@1")
    await says(crew, "Switch eve/eve on", "trimaran rm boats/model@2")
    await crew.do("ana", "client.rm", shared="boats/model@2")
    await says(crew, YES)


def holdings_of(state: Any, peer_id: str) -> list[Any]:
    return [rows[peer_id] for _, rows in state.holdings.items() if peer_id in rows]


@pytest.mark.parametrize("own", ["ana", "ben"])
async def test_the_one_copy_that_a_group_wants_is_on_another_computer(crew: Crew, own: str) -> None:
    await crew.do("ana", "groups.config", group="boats", changes={"replication_factor": 1})
    await crew.keeper(own, machine="ana")
    await crew.keeper("cho")
    model = write(crew.folder / "model", weights=b"1")
    async with (
        (await crew.running["cho"].start_engine()).keepers.by_group["boats"].lock
    ):  # the own one is first
        await crew.share(model, wait=False)
        await crew.until_kept("model", 1)
        with pytest.raises(TrimaranError) as late:
            await crew.share(model, timeout_seconds=0.1)
        assert late.value.code == "timeout"
    await crew.share(model)
    await crew.rounds(own, "cho")
    assert (crew.kept("cho") / "model/weights").read_bytes() == b"1"
    await crew.share(write(model, weights=b"22"))
    assert (crew.kept("cho") / "model/weights").read_bytes() == b"22"


async def test_the_replica_of_a_demoted_admin_keeps_its_files_until_it_is_accepted_again(crew: Crew) -> None:
    await crew.on("ben")
    await crew.do("ana", "members.role", group="boats", user="ben", role="admin")
    await crew.do("ben", "replicas.add", group="boats", folder=crew.kept("ben"))
    await crew.share(write(crew.folder / "model", weights=b"1"))

    await crew.do("ana", "members.role", group="boats", user="ben", role="member")
    await crew.rounds("ben")
    assert await crew.kept_counts("model") == [0]
    assert (crew.kept("ben") / "model/weights").read_bytes() == b"1"
    await crew.keeper("ben")
    await crew.until_kept("model", 1)


async def test_the_wait_fails_when_the_only_two_replicas_report_the_same_device(crew: Crew) -> None:
    await crew.keeper("ben", machine="nas")
    await crew.keeper("cho", machine="nas")
    with pytest.raises(TrimaranError) as failed:
        await crew.share(write(crew.folder / "model", weights=b"1"))
    assert failed.value.code == "same-device"
    assert [(crew.kept(user) / "model/weights").read_bytes() for user in ("ben", "cho")] == [b"1", b"1"]


async def test_the_wait_outlasts_trackers_that_are_away(crew: Crew, monkeypatch: pytest.MonkeyPatch) -> None:
    crew.peers.set_timings(tracker_probe_seconds=0.1)
    await crew.keeper("ben")
    await crew.share(write(crew.folder / "first", weights=b"0"))
    await unreachable(crew.peers.trackers)
    agent = (await crew.running["ana"].start_engine()).agent
    await until(lambda: agent.trackers_unreachable)
    with pytest.raises(TrimaranError) as late:
        await crew.share(write(crew.folder / "given-up", weights=b"1"), timeout_seconds=0.1)
    assert (late.value.exit_code, "is not shared yet" in late.value.message) == (Exit.UNFINISHED, True)
    secret = write(crew.folder / "secret", key=b"1")
    await asyncio.gather(*(crew.share(secret, wait=False) for _ in range(4)))
    await crew.do("ana", "client.unshare", shared="boats/secret")

    told: list[Any] = []
    arguments = {"path": str(write(crew.folder / "model", weights=b"2")), "group": "boats", "wait": True}
    host = host_of(crew.running["ana"])
    waiting = asyncio.create_task(perform(host, "client.share", arguments, lambda *news: told.append(news)))
    await until(lambda: "no tracker answers" in str(told))
    await reachable(crew.peers.trackers)
    report = await asyncio.wait_for(waiting, 60)
    assert (report.is_waiting, report.version, report.keepers) == (False, 1, 1)
    assert (crew.kept("ben") / "model/weights").read_bytes() == b"2"
    await until((crew.kept("ben") / "given-up").exists)
    assert crew.peers.trackers[0].machine.state.files.get("boats", "secret") is None  # they take turns
