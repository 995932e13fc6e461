"""`follow --exec` and `rollout`, with peers in this process and real commands."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from test_following import arrives, follows, quick, reported  # noqa: F401

from cluster.client.errors import TrackerError
from cluster.client.failover import Failover
from peer.follow import command_process, commands, follower
from peer.follow.reporter import FileStanding, Findings
from peer.follow.standings import Standings
from peer.settings import FollowOptions
from peer.verbs import rollout as verb
from peer.verbs import versions
from peer.verbs.first_steps import status
from state_machine import limits
from testkit.peers.sessions import Peers, Session, get, host_of, share
from testkit.trackers.in_memory import file_body, stop_node
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import Rollout

NOTE = 'echo "$TRIMARAN_EVENT_NAME@$TRIMARAN_EVENT_VERSION $(cat "$TRIMARAN_EVENT_PATH")" >> '


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    """Ana's file."""
    (path := tmp_path / "plan.odt").write_text("first")
    return path


async def rollout(
    asker: Session, name: str = "plan.odt", *, wait: bool = True, seconds: float = 60.0
) -> Rollout:
    return await verb.rollout(host_of(asker), f"boats/{name}", "", wait, seconds, lambda _: None)


async def refusal(asker: Session, name: str = "plan.odt", seconds: float = 60.0) -> TrimaranError:
    with pytest.raises(TrimaranError) as raised:
        await rollout(asker, name, seconds=seconds)
    return raised.value


async def shows(asker: Session, is_right: Callable[[Rollout], object]) -> None:
    async def is_shown() -> bool:
        return bool(is_right(await rollout(asker, wait=False)))

    await until(is_shown, 30.0, "the rollout is as expected")


async def publish(ana: Session, path: Path, text: str) -> None:
    path.write_text(text)
    await share(ana, path, replace=True)


async def test_the_command_runs_for_each_version_and_the_next_one_waits(
    peers: Peers,
    plan: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(commands, "SLOW_SECONDS", 0.0)
    monkeypatch.setattr(
        follower, "SMALL_GROUP_FILES_MAX", 0
    )  # as in a large group: no look at all files helps
    monkeypatch.setattr(follower, "LOOK_SECONDS", 600.0)
    monkeypatch.setenv("TRIMARAN_KEY", "secret")
    ana, crew, log, go = await peers.open("ana"), tmp_path / "crew", tmp_path / "log", tmp_path / "go"
    monkeypatch.setenv("PATH", f"{crew}:.:{os.environ['PATH']}")
    await share(ana, plan)
    assert (await refusal(ana)).code == "no-followers"
    ben = await follows(peers, crew)
    assert (await rollout(ana)).done == 1
    with monkeypatch.context() as patch:
        patch.setattr(limits, "FOLLOWERS_PER_GROUP_MAX", 1)
        assert (await refusal(ana)).code == "list-full"

    # The file is there already. The command reads it only after the next version was heard of.
    command = f"env > {tmp_path}/env; until [ -e {go} ]; do sleep 0.02; done; {NOTE}{log}"
    await ben.follow("boats", crew, FollowOptions(command=command))
    await shows(ana, lambda report: report.fetching)
    await reported(ben, lambda report: report.command_runs_for == "plan.odt")
    await publish(ana, plan, "second")
    await reported(ben, lambda report: report.coming == 1)
    await shows(ana, lambda report: report.followers[0].why == "the command still runs")
    late = await refusal(ana, seconds=0.0)
    assert (late.code, len(late.details)) == ("timeout", 1)
    go.touch()
    assert (await rollout(ana)).done == 1
    assert log.read_text() == "plan.odt@1 first\nplan.odt@2 second\n"
    assert (await rollout(ana, "plan.odt@1")).done == 1
    variables = dict(line.partition("=")[::2] for line in (tmp_path / "env").read_text().splitlines())
    assert (variables["PWD"], variables["TRIMARAN_EVENT_GROUP"]) == ("/", "boats")
    assert "TRIMARAN_KEY" not in variables
    assert not {str(crew), "."} & set(variables["PATH"].split(":"))

    # A `get` by hand wakes the follower.
    await get(ben, "plan.odt@1", crew, replace=True)
    await shows(ana, lambda report: report.failed)
    assert "by themselves" not in (await refusal(ana)).hint
    await until(lambda: log.read_text().endswith("second\nplan.odt@1 first\n"))
    await get(ben, "plan.odt", crew, replace=True)
    await shows(ana, lambda report: report.done)

    # The same options run nothing. A revert and a rename do, and a name is never a command.
    await ben.follow("boats", crew, FollowOptions(command=command))
    await versions.revert(host_of(ana), "boats/plan.odt@1", "")
    await rollout(ana)
    name = "$(echo x); 'b"
    assert not (await versions.rename(host_of(ana), "boats/plan.odt", name)).renumbered
    await rollout(ana, name)
    assert log.read_text().splitlines()[3:] == ["plan.odt@2 second", "plan.odt@3 first", f"{name}@3 first"]

    await ben.unfollow("boats")
    assert (await refusal(ana, name)).code == "no-followers"
    assert "0 of 0" not in (await rollout(ana, name, wait=False)).sentence
    back = await versions.rename(host_of(ana), f"boats/{name}", "plan.odt")
    assert back.renumbered == [(1, 4), (2, 5), (3, 6)]


async def test_a_failure_is_shown_and_tried_again_and_lets_the_next_version_in(
    peers: Peers,
    plan: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "trimaran.peer.follow")
    monkeypatch.setattr(commands, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(commands, "RETRY_PAUSE_SECONDS", 0.05)
    ana, crew, log = await peers.open("ana"), tmp_path / "crew", tmp_path / "log"
    await share(ana, plan)
    flood = r"head -c 3000000 /dev/zero; printf '\n\033[2Jno good\n' >&2"
    ben = await follows(
        peers, crew, command=f"{NOTE}{log}; grep -q second {crew}/plan.odt || {{ {flood}; exit 3; }}"
    )
    why = r"the command failed with exit code 3: \x1b[2Jno good"
    error = await refusal(ana)
    assert (error.code, error.exit_code) == ("rollout-failed", 5)
    assert "ben/" in error.message and error.details[0].endswith(why)
    await reported(ben, lambda report: [each.why for each in report.command_failures] == [why])
    assert (await status(host_of(ben))).followed[0].command_failures
    assert "boats/plan.odt@1 has arrived" in caplog.messages

    async def was_tried_again() -> bool:
        return log.read_text().count("first") > 2

    await until(was_tried_again, 30.0, "the command was tried again")
    await publish(ana, plan, "second")
    assert (await rollout(ana)).done == 1
    await reported(ben, lambda report: not report.command_failures)

    (crew / "plan.odt").write_text("mine")
    await publish(ana, plan, "third")
    assert (await refusal(ana)).details[0].endswith("local changes: plan.odt")
    assert "@3" not in log.read_text()
    await ben.follow("boats", crew, FollowOptions(exclude=("*.odt",)))
    await publish(ana, plan, "fourth")
    assert (await refusal(ana)).code == "no-followers"
    assert (await rollout(ana, wait=False)).unwanted == 1
    with pytest.raises(TrimaranError, match="members could replace it"):
        await ben.follow("boats", crew, FollowOptions(command=f"{crew}/install.sh now"))


async def test_a_part_of_a_folder_is_done_too(peers: Peers, tmp_path: Path) -> None:
    ana, site = await peers.open("ana"), tmp_path / "site"
    site.mkdir()
    for name in ("a.txt", "b.iso"):
        (site / name).write_text(name)
    await share(ana, site)
    await follows(
        peers, tmp_path / "crew", exclude=("*.iso",), command=f"ls $TRIMARAN_EVENT_PATH > {tmp_path}/log"
    )
    assert (await rollout(ana, "site")).done == 1
    assert (tmp_path / "log").read_text() == "a.txt\n"


async def test_neither_files_that_wait_nor_a_lost_leader_disturb_a_rollout(
    peers: Peers, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.follow.reporter.PAUSE_SECONDS_MAX", 0.2)
    monkeypatch.setattr(follower, "STUCK_LOOK_SECONDS", 0.1)
    ana, trackers, go = await peers.open("ana"), peers.trackers, tmp_path / "go"
    await share(ana, plan)
    await follows(peers, tmp_path / "crew", command=f"until [ -e {go} ]; do sleep 0.02; done")
    await shows(ana, lambda report: report.fetching)
    for number in range(limits.FOLLOWER_NOTES_MAX + 1):  # nobody has them
        path = f"/v1/groups/boats/files/junk{number}"
        assert (await trackers.call("PUT", path, body=file_body(path), session=peers.owner)).status == 200

    seen: list[Rollout] = []
    waiting = asyncio.create_task(verb.rollout(host_of(ana), "boats/plan.odt", "", True, 180.0, seen.append))
    await until(lambda: seen)
    call, failed = Failover.call, set()

    async def give_up_soon(self: Failover, request: Any, deadline_seconds: float) -> object:
        try:
            return await call(self, request, 0.2)
        except TrackerError:
            failed.add(request.route.name)
            raise

    await stop_node(trackers.nodes.pop(0))
    trackers.cluster.elect(None)
    with monkeypatch.context() as patch:
        patch.setattr(Failover, "call", give_up_soon)
        go.touch()
        await until(
            lambda: {"show_rollout", "put_follower"} <= failed, 60.0, "a question and the report have failed"
        )
    trackers.cluster.elect("n2")
    assert (await waiting).done == 1
    assert [(await rollout(ana, name, wait=False)).fetching for name in ("junk0", "junk32")] == [1, 1]

    async def says_why() -> bool:
        return "waits for a peer" in (await rollout(ana, "junk32", wait=False)).followers[0].why

    await until(says_why, 60.0, "the rollout says why")


async def run(tmp_path: Path, command: str) -> command_process.Run:
    file = tmp_path / "commands/group"
    await asyncio.to_thread(command_process.start(file, "mark", command, {}, tmp_path / "crew").wait)
    ended, goes_on = command_process.look(file)
    assert not goes_on
    return ended


async def test_a_command_that_never_ends_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_process, "COMMAND_SECONDS_MAX", 1)
    assert "did not end within 1 second" in (await run(tmp_path, "sleep 600 & sleep 600")).failure


async def test_a_child_of_the_command_holds_nothing_up_and_can_go_on_writing(tmp_path: Path) -> None:
    child = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; seq 100000 && echo alive > {tmp_path}/log"
    assert (await run(tmp_path, f"({child}) &")).failure == ""
    (tmp_path / "go").touch()
    await arrives(tmp_path / "log", "alive\n")


def test_a_rollout_costs_one_report_of_a_bounded_size() -> None:
    files = {f"f{number}": FileStanding(f"{number:05}", 1, "done", "", number) for number in range(10_000)}
    sent = Findings(1, files)
    assert not sent.report().notes
    assert not Findings(2, files | {"f1": FileStanding("10000", 2, "fetching")}).adds_to(sent)
    assert Findings(2, files | {"f1": FileStanding("10000", 2, "done")}).adds_to(sent)
    failed = {name: file._replace(standing="failed", why="x" * 999) for name, file in files.items()}
    for each in (failed, {name.ljust(255, "n"): failed[name] for name in list(failed)[:20]}):
        report = Findings(2, each).report()
        assert sum(len(note.name + note.why) for note in report.notes) <= limits.FOLLOWER_NOTES_BYTES_MAX
        assert [span.standing for span in report.spans] == ["failed"]


def test_a_download_that_keeps_stalling_costs_few_reports() -> None:
    standings = Standings()
    standings.by_name["f"] = FileStanding("", 1, "fetching")
    assert not any(standings.note_stuck({"f": "no peer"} if look % 3 else {}) for look in range(100))
    assert sum(standings.note_stuck({"f": "no peer"} if look % 20 else {}) for look in range(1000)) == 6
    assert standings.told()["f"].why == ""


@pytest.mark.parametrize("other", ["fetching", "failed", "unwanted"])
@pytest.mark.parametrize("done_every", [2, 200, 10_000])
def test_many_files_of_one_member_leave_the_standing_of_others_alone(other: str, done_every: int) -> None:
    """Eve's files lie on both sides of ana's, which is among the oldest."""
    files = {
        f"f{n}": FileStanding(f"{n:05}", 1, other if n % done_every else "done", "x" * 999, n, "eve")
        for n in range(10_000)
    }
    files["f3"] = files["f3"]._replace(standing="done", shared_by="ana")
    report = Findings(1, files).report()
    assert len(report.notes) == limits.FOLLOWER_NOTES_MAX and len(report.spans) <= limits.FOLLOWER_SPANS_MAX
    assert len(msgspec.json.encode(report.spans)) < 8_000
    told = dict.fromkeys(files, report.others)
    for span in report.spans:
        told |= {f"f{n}": span.standing for n in range(span.first_file_id, span.last_file_id + 1)}
    told |= {note.name: note.standing for note in report.notes}
    wrong = {name: standing for name, standing in told.items() if standing != files[name].standing}
    if done_every > 2:
        assert not wrong
    elif other == "unwanted":
        assert set(wrong.values()) == {"unwanted"}, "so its holdings decide"
    else:
        assert set(wrong.values()) == {"fetching"} and "f3" not in wrong


async def test_a_follower_that_is_not_listed_for_want_of_room_is_done_and_serves(
    peers: Peers, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HOLDINGS_PER_USER_MAX", 0)
    ana = await peers.open("ana")
    await share(ana, plan)
    ben = await follows(peers, tmp_path / "crew")
    await publish(ana, plan, "second")
    assert (await rollout(ana)).done == 1
    engine = await ben.start_engine()
    await engine.agent.announcer.flush()
    assert engine.agent.announcer.offered_count and not engine.catalog.refusals
