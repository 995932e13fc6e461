"""The redundancy report of `status`, and the guarantees of `share --wait`."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from cluster.api.invite_links import InviteLink, new_secret
from state_machine.schema.names import ANY_KEY
from testkit.files import write
from testkit.peers.devices import fails, fast
from testkit.peers.replicas import DAY_MS, Crew
from testkit.trackers.in_memory import reachable, unreachable
from testkit.waiting import eventually, until
from trimaran import Client
from trimaran.errors import Exit, NotFoundError
from trimaran.reports import Progress, RedundancyStatus, State
from trimaran_cli.commands.files.ls import format_copies

YES = "all its versions? Yes"


async def says(crew: Crew, *parts: str) -> RedundancyStatus:
    """Wait until the report contains these parts. These tests pin its wording and its commands."""

    def has_parts(report: RedundancyStatus) -> bool:
        texts = [
            f"{answer.sentence} {answer.next_step}"
            for answer in (report.durability, report.replication)
            if answer
        ]
        return any(all(part in text for part in parts) for text in texts)

    return await eventually(lambda: crew["ana"].replicas.redundancy("boats"), has_parts)


async def until_seeders(crew: Crew, version: int, count: int) -> None:
    """Wait until the trackers list this many seeders of a version of `model`."""
    await eventually(
        lambda: crew["ana"].log("boats/model"), lambda versions: versions[version - 1].seeders == count
    )


async def test_status_asks_for_two_replicas_and_lists_the_pending_ones(crew: Crew) -> None:
    await crew.share(write(crew.directory / "model", weights=b"1"), wait=False)
    await (await crew.start("eve")).get("boats/model", crew.directory / "eves")
    report = await says(crew, "is lost? Yes.")
    assert (report.availability.answer, report.replication) == ("yes", None)
    await crew.add_replica("ben")
    await crew.until_replicated("model", 1)
    await says(crew, "1 of 2 replicas, on ben's device", "trimaran replica add boats")
    for user, machine in (("dan", "ben"), ("cho", "cho")):  # Approving Dan's replica would not help.
        await crew.start(user, machine)
        await crew[user].replicas.add("boats", crew.replica(user))
    await crew.set_replication_factor(1)
    await says(crew, "trimaran replica approve boats cho/cho")
    await crew["ana"].replicas.approve("boats", "cho/cho")
    await says(crew, "trimaran group config boats replication_factor 2")
    await crew.set_replication_factor(2)
    report = await says(crew, YES)
    assert [replica.user for replica in report.replicas if not replica.accepted] == ["dan"]


async def test_a_copy_counts_although_its_daemon_stops_before_the_next_announcement(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An on-demand daemon exits as soon as its `get` is done."""
    await crew.share(write(crew.directory / "model", weights=b"1"), wait=False)
    eve = await crew.start("eve")
    await eve.get("boats/model", crew.directory / "eves")
    await crew.share(write(crew.directory / "model", weights=b"22"), wait=False)
    await until_seeders(crew, version=2, count=1)
    with monkeypatch.context() as patch:
        patch.setattr("peer.tracker.announcer.GATHER_SECONDS", 3600)
        patch.setattr("peer.tracker.announcer.GOODBYE_SECONDS_MAX", 60)
        await eve.get("boats/model", crew.directory / "eves", replace=True)
        await eve.stop()
    copies = (await (await crew.start("ben")).log("boats/model"))[1].copies
    assert copies is not None and copies.all == 2


@pytest.mark.usefixtures("large_shares")
async def test_status_looks_at_each_version_that_a_device_has(crew: Crew) -> None:
    ana, model = crew["ana"], crew.directory / "model"
    for content in (b"1", b"22"):  # The first version is lost before there is a replica.
        await crew.share(write(model, weights=content), wait=False)
    await (await crew.start("eve")).get("boats/model", crew.directory / "eves")
    await until_seeders(crew, version=2, count=2)
    await crew["eve"].stop()
    await crew.share(write(model, weights=b"333"), wait=False)
    await crew.add_replica("ben")
    await crew.add_replica("cho")
    await crew.until_replicated("model", 0, 0, 2)
    await says(crew, "version 2 of model", "Start eve's device", "trimaran rm boats/model@2")
    await crew.start("eve")
    await says(crew, YES)

    for user in ("ben", "cho"):
        await crew[user].stop()
    await crew.share(write(model, weights=b"4444"), wait=False)
    await says(crew, "Start ben's device, cho's device")
    await ana.unshare("boats/model", force=True)
    shutil.rmtree(model)
    for user in ("ben", "cho"):
        await crew.start(user)
    await says(crew, "no device has all of the latest version of model", "trimaran restore boats/model@3")
    await until_seeders(crew, version=3, count=2)
    await crew["ana"].restore("boats/model@3")
    await says(crew, "versions? Yes: except for 1 earlier version")

    await crew["ben"].stop()
    crew.backdate_shutdown("ben", 2 * DAY_MS)
    await says(crew, "1 of 2 replicas, on cho's device", "Start ben's device", "trimaran replica add boats")


@pytest.mark.usefixtures("large_shares")
async def test_redundancy_needs_online_replicas_and_an_admin_can_fix_each_problem(crew: Crew) -> None:
    model = write(crew.directory / "model", weights=b"1")
    await crew.add_replica("ben")
    await crew.add_replica("cho")
    await crew.share(model)
    await says(crew, YES)
    await crew["ben"].stop()
    await says(crew, "Start ben's device", "trimaran replica remove boats ben/ben")
    await crew.add_replica("dan")
    # The spare replica gets this version, but not the first one.
    await crew.share(write(model, weights=b"22"))
    await says(crew, "version 1 of model", "Start ben's device", "trimaran replica remove boats ben/ben")

    await crew["cho"].stop()
    for user in ("ben", "cho"):
        await says(crew, f"trimaran replica remove boats {user}/{user}")
        await crew["ana"].replicas.remove("boats", user)
    await crew.add_replica("ana")
    await says(crew, "versions? Yes: except for 1 earlier version")


async def test_an_admin_can_give_up_what_only_a_lost_device_has(crew: Crew) -> None:
    await crew.add_replica("ben")
    await crew.add_replica("cho")
    await crew.start("eve")
    await crew.share(model := write(crew.directory / "model", weights=b"1"), "eve")
    for user in ("ben", "cho"):
        await crew[user].stop()
    await crew.share(write(model, weights=b"22"), "eve", wait=False)
    await until_seeders(crew, version=2, count=1)
    await crew["eve"].stop()
    for user in ("ben", "cho"):
        await crew.start(user)
    await says(crew, "Start eve's device", "trimaran restore boats/model@1")
    await crew["ana"].restore("boats/model@1")
    await says(crew, "Start eve's device", "trimaran rm boats/model@2")
    await crew["ana"].rm("boats/model@2")
    await says(crew, YES)


@pytest.mark.parametrize("own", ["ana", "ben"])
@pytest.mark.ci_cases("ben")
async def test_with_replication_factor_one_the_copy_is_on_another_device(crew: Crew, own: str) -> None:
    await crew.set_replication_factor(1)
    await crew.add_replica(own, machine="ana")
    await crew.add_replica("cho")
    model = write(crew.directory / "model", weights=b"1")
    async with crew.suspended("cho"):  # The local replica is the first to get it.
        await crew.share(model, wait=False)
        await crew.until_replicated("model", 1)
        await fails("timeout", crew.share(model, timeout_seconds=0.1))
    await crew.share(model)
    await crew.reconcile(own, "cho")
    assert (crew.replica("cho") / "model/weights").read_bytes() == b"1"
    await crew.share(write(model, weights=b"22"))
    assert (crew.replica("cho") / "model/weights").read_bytes() == b"22"


async def test_the_replica_of_a_demoted_admin_keeps_its_files_until_it_is_accepted_again(crew: Crew) -> None:
    await crew.start("ben")
    await crew["ana"].call(lambda client: client.members.role("boats", "ben", "admin"))
    await crew["ben"].replicas.add("boats", crew.replica("ben"))
    await crew.share(write(crew.directory / "model", weights=b"1"))

    await crew["ana"].call(lambda client: client.members.role("boats", "ben", "member"))
    await crew.reconcile("ben")
    assert await crew.replica_counts("model") == [0]
    assert (crew.replica("ben") / "model/weights").read_bytes() == b"1"
    await crew.add_replica("ben")
    await crew.until_replicated("model", 1)


async def test_the_wait_fails_when_the_only_two_replicas_report_the_same_device(crew: Crew) -> None:
    await crew.add_replica("ben", machine="nas")
    await crew.add_replica("cho", machine="nas")
    await fails("same-device", crew.share(write(crew.directory / "model", weights=b"1")))
    assert [(crew.replica(user) / "model/weights").read_bytes() for user in ("ben", "cho")] == [b"1", b"1"]


async def test_the_wait_outlasts_a_tracker_outage(crew: Crew) -> None:
    await crew["ana"].restart(timings=fast(tracker_probe_seconds=0.3))
    await crew.add_replica("ben")
    await crew.share(write(crew.directory / "first", weights=b"0"))
    await unreachable(crew.trackers)
    await eventually(lambda: crew["ana"].ls("boats"), lambda files: files[0].as_of)
    late = await fails(
        "timeout", crew.share(write(crew.directory / "given-up", weights=b"1"), timeout_seconds=0.1)
    )
    assert (late.exit_code, "is not shared yet" in late.message) == (Exit.UNFINISHED, True)
    secret = write(crew.directory / "secret", key=b"1")
    await asyncio.gather(*(crew.share(secret, wait=False) for _ in range(4)))
    await crew["ana"].unshare("boats/secret")

    told: list[Progress] = []
    model = write(crew.directory / "model", weights=b"2")
    waiting = asyncio.create_task(crew["ana"].share(model, "boats", wait=True, on_progress=told.append))
    await until(lambda: any(event.state is State.WAITING and "tracker" in event.message for event in told))
    await reachable(crew.trackers)
    report = await asyncio.wait_for(waiting, 60)
    assert (report.is_waiting, report.version, report.replicas) == (False, 1, 1)
    assert (crew.replica("ben") / "model/weights").read_bytes() == b"2"
    await until((crew.replica("ben") / "given-up").exists)
    assert "secret" not in [
        file.name for file in await crew["ana"].ls("boats")
    ]  # They are published in order.


@pytest.mark.parametrize("is_modified", [False, True])
@pytest.mark.usefixtures("large_shares")
async def test_an_access_key_waits_although_its_own_copy_is_not_counted(
    crew: Crew, is_modified: bool
) -> None:
    await crew.add_replica("ben")
    await crew["ben"].stop()
    key = InviteLink("key", "boats", "https://unused:1", new_secret(), new_secret())
    await crew.trackers.access_key("boats", crew.devices.owner_login, key.secret, write=True)
    runner = await crew.devices.sign_in(ANY_KEY, str(key), home=crew.directory / "ci", machine="ci")
    events: list[Progress] = []
    model = write(crew.directory / "model", weights=b"1")
    waiting = asyncio.create_task(runner.share(model, "boats", wait=True, on_progress=events.append))
    await until(lambda: waiting.done() or any("0 of 1 replica" in event.message for event in events))
    if is_modified:
        write(model, weights=b"22")
    await crew["ben"].start()
    if is_modified:
        await fails("source-changed", waiting)
    else:
        assert (await waiting).replicas == 1
        assert (crew.replica("ben") / "model/weights").read_bytes() == b"1"


async def test_the_answer_names_what_the_files_depend_on(crew: Crew) -> None:
    await crew.share(write(crew.directory / "model", weights=b"1"), wait=False)
    await says(crew, "is lost? No: only ana's device has model.", "trimaran sync add boats")
    await (await crew.start("ben", "ana")).get("boats/model", crew.directory / "bens")
    await says(crew, "is lost? No: the devices that have model are all on the same computer.")
    await (await crew.start("eve")).get("boats/model", crew.directory / "eves")
    await says(crew, "is lost? Yes.")
    await crew["eve"].stop()
    await says(crew, "is lost? Yes.")
    crew.backdate_shutdown("eve", 2 * DAY_MS)
    await says(crew, "is lost? No: model depends on eve's device", "Start eve's device.")
    await crew["ana"].call(lambda client: client.members.role("boats", "eve", "reader"))
    await crew.start("eve")
    await says(crew, "is lost? Probably")


@pytest.mark.parametrize("shared", ["boats", "boats/site"])
async def test_a_save_on_a_device_with_selective_sync_causes_no_alarm(crew: Crew, shared: str) -> None:
    ana, ben, cho = crew["ana"], await crew.start("ben"), await crew.start("cho")
    sites = {user: crew.directory / f"{user}s/site" for user in ("ana", "ben", "cho")}
    await ana.sync.add("boats/site", write(sites["ana"], notes="one", raw="large"))
    await ben.sync.add("boats/site", sites["ben"], exclude=["raw"])
    await cho.sync.add(shared, sites["cho"] if "/" in shared else sites["cho"].parent)
    await ana.rollout("boats/site", wait=True, expect=3)
    await says(crew, "is lost? Yes.")

    async def has_spread() -> bool:
        (share,) = await ana.ls("boats")
        answer = (await ana.replicas.redundancy("boats")).durability
        assert share.version == 1 or answer.answer in ("yes", "soon"), answer
        assert format_copies(share.copies) in ("2", "copying")
        return share.version == 2 and answer.answer == "yes"

    write(sites["ben"], notes="one and two")
    await until(has_spread)

    await cho.stop()
    write(sites["ana"], notes="one, two and three")
    await says(crew, "No: the latest changes to site wait for cho's device.")
    await cho.start()
    await says(crew, "is lost? Yes.")
    await ana.sync.pause("boats/site")
    write(sites["ana"], draft="only here")
    await says(crew, "No: this device has changes to site that are not shared yet.")


async def test_a_folder_that_no_device_has_in_full_is_not_shown_with_zero_copies(crew: Crew) -> None:
    ana, site = crew["ana"], write(crew.directory / "site", notes="one", raw="large")
    ben = await crew.start("ben")
    await ana.share(site)
    await ben.sync.add("boats/site", crew.directory / "bens", exclude=["raw"])
    await ben.until_sync(lambda folder: folder.sync_state == "up-to-date")
    await ana.call(lambda client: client.unshare("boats/site", force=True))
    await eventually(
        lambda: ben.ls("boats"), lambda shares: format_copies(shares[0].copies) == "no full copy"
    )


async def test_the_advice_names_the_only_complete_copy_while_it_is_offline(crew: Crew) -> None:
    ben = await crew.start("ben")
    await ben.share(write(crew.directory / "site", notes="one", raw="large"))
    await crew["ana"].sync.add("boats/site", crew.directory / "anas", exclude=["raw"])
    await says(crew, "only ben's device has all of site", "Select all of its files")
    await ben.stop()
    await says(crew, "only ben's device has all of site, and it is offline", "Start ben's device")


async def test_a_device_withdraws_its_tracker_offer_from_all_groups(crew: Crew) -> None:
    for node in crew.trackers.nodes:  # Like trackers in homes, they then need no Raft port.
        node.service.addresses = [node.url]
    await crew.start("ben")

    def offer_and_withdraw(client: Client) -> None:
        client.groups.create("club")
        for group in ("boats", "club"):
            client.devices.offer_tracker(group)
            assert [offer.user for offer in client.replicas.redundancy(group).tracker_offers] == ["ben"]
        with pytest.raises(NotFoundError) as mistyped:
            client.devices.reject_tracker("boats", "Ben/ben")
        assert mistyped.value.hint.startswith("Did you mean ben/ben?")
        client.devices.reject_tracker("boats", "ben/ben")
        assert not any(client.replicas.redundancy(group).tracker_offers for group in ("boats", "club"))

    await crew["ben"].call(offer_and_withdraw)
