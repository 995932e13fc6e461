"""A node whose data was restored, copied or moved counts only where all members agree, until it has caught up."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from lone_node import LoneNode, entry, info

from cluster.consensus import ConsensusStartError, Lag
from cluster.raft.disk import FolderDisk
from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.messages import (
    AppendEntries,
    Introduction,
    PreVote,
    ReadIndex,
    ReadIndexAck,
    RequestPreVote,
    RequestVote,
    Vote,
)
from cluster.raft.storage.journal_format import segment_name
from cluster.raft.storage.stamp import RESTORED, check_stamp
from cluster.service.readiness import node_fault

THREE = Configuration((info(1), info(2), info(3)))
SEGMENT = segment_name(1)


def is_restored(folder: Path) -> bool:
    with closing(FolderDisk(folder)) as disk:
        return check_stamp(disk, LoneNode(1).runtime).origin == RESTORED


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "raft"
    assert not is_restored(folder)
    (folder / SEGMENT).write_bytes(b"entries")
    while (folder / SEGMENT).stat().st_ctime_ns == (folder / "lock").stat().st_ctime_ns:
        (folder / SEGMENT).write_bytes(
            b"entries"
        )  # No real copy is made in the clock tick of the first start.
    return folder


def test_a_folder_that_is_only_restarted_or_renamed_is_trusted(folder: Path) -> None:
    assert not is_restored(folder)
    assert not is_restored(folder.rename(folder.with_name("renamed")))


@pytest.mark.parametrize("copy_file", [shutil.copy2, shutil.copyfile])
def test_a_copy_is_recognized(folder: Path, copy_file) -> None:
    backup = shutil.copytree(folder, folder.with_name("backup"), copy_function=copy_file)
    shutil.rmtree(folder)
    assert is_restored(shutil.copytree(backup, folder, copy_function=copy_file))


@pytest.mark.parametrize("has_stamp", [True, False], ids=["stamped", "release 1.2"])
def test_a_restore_of_only_the_changed_files_is_remembered(folder: Path, has_stamp: bool) -> None:
    if not has_stamp:
        next(folder.glob("stamp-*")).unlink()
    os.utime(folder / SEGMENT, (0, (folder / SEGMENT).stat().st_mtime - 60))
    assert is_restored(folder)
    (folder / SEGMENT).write_bytes(b"the node has written again")
    assert is_restored(folder)


def restored_node(size: int = 3) -> LoneNode:
    node = LoneNode(size)
    node.advance()
    node.disk = node.disk.copy()
    node.power_cycle()
    node.sent.clear()
    return node


def introduce(node: LoneNode, node_id: str, configuration: Configuration = THREE, **fields) -> None:
    node.receive(node_id, Introduction(0, encode_configuration(configuration), **fields))


def votes(node: LoneNode, **fields) -> bool:
    node.sent.clear()
    term = node.core.state.term + 1
    node.receive("n2", RequestVote(term, 99, term - 1, **fields))
    node.advance()
    return bool(node.of(Vote))


def test_it_votes_only_in_a_unanimous_election_until_it_has_caught_up() -> None:
    node = restored_node()
    assert not votes(node) and node_fault(node.core.status())
    node.append([entry(2, 1)], commit=2)
    node.advance()
    node.receive("n2", ReadIndexAck(node.of(ReadIndex)[-1].request, index=3, ok=True))
    node.advance()
    assert not votes(node)
    node.append([entry(3, 1)], previous=(2, 1), commit=3)
    node.advance(0.2)
    node.power_cycle()
    assert votes(node)
    assert votes(restored_node(), is_unanimous=True)


def test_it_leads_only_with_all_votes() -> None:
    node = restored_node()
    node.advance(1.3)
    for voter in ("n2", "n3"):
        assert not node.of(RequestVote)
        node.receive(voter, PreVote(0, node.of(RequestPreVote)[-1].round, granted=True))
        node.advance(0.05)
    for voter in ("n2", "n3"):
        assert not node.core.state.is_leader
        node.receive(voter, Vote(node.core.state.term))
    assert node.core.state.is_leader


def test_a_sole_node_resumes_by_itself() -> None:
    node = restored_node(1)
    node.advance(3)
    assert node.core.state.is_acting_leader and not node_fault(node.core.status())


def test_the_leader_commits_with_a_restored_node_only_if_all_agree() -> None:
    node = LoneNode()
    term = node.lead()
    introduce(node, "n2", is_restored=True, generation=7)
    node.acknowledge("n2", 2)
    assert node.core.state.commit_index == 1
    node.acknowledge("n3", 2)
    node.advance()
    node.receive("n2", ReadIndex(term, 1))
    assert not node.of(ReadIndexAck)[-1].ok, "the others do not know its generation yet"
    assert node.core.membership.current.generation_of(info(2)) == 7


def test_an_acknowledgement_from_before_the_catch_up_never_counts() -> None:
    node = LoneNode(5)
    node.lead()
    introduce(node, "n2", is_restored=True, last_index=2)
    for node_id in ("n2", "n3"):
        node.acknowledge(node_id, 2)
    introduce(node, "n2", last_index=2)  # It has caught up with a later leader.
    node.core.raft.replication.append(b"\x01")
    node.advance()
    assert node.core.state.commit_index == 1


def test_unanimity_includes_a_learner_whose_promotion_may_be_forgotten() -> None:
    node = LoneNode(2)
    node.append([(encode_configuration(Configuration((info(1), info(2)), (info(3),))), 2, 1)], commit=2)
    introduce(node, "n2", is_restored=True)
    node.advance(1.3)
    for member, grant in (("n2", {"granted": False, "if_unanimous": True}), ("n3", {"granted": True})):
        assert not node.of(RequestVote)
        node.receive(member, PreVote(1, node.of(RequestPreVote)[-1].round, **grant))
        node.advance(0.05)
    for member in ("n2", "n3"):
        assert not node.core.state.is_leader
        node.receive(member, Vote(2))
    node.advance()
    for member in ("n2", "n3"):
        assert node.core.state.commit_index == 2
        node.acknowledge(member, 3)
    assert node.core.state.commit_index == 3


def test_an_old_copy_is_ignored_and_learns_that_it_is_one() -> None:
    node = LoneNode()
    node.append([(encode_configuration(THREE.with_generation(info(2), 7)), 2, 1)], sender="n3", commit=2)
    node.advance()
    node.power_cycle()
    assert not votes(node)
    introduce(node, "n2", generation=7)
    assert votes(node)
    introduce(node, "n3", THREE.with_generation(info(1), 9))
    assert not votes(node) and node.core.catch_up.stamp.generation > 9


@pytest.mark.parametrize(
    "previous", [(4, 2), (3, 2), (1, 2)], ids=["at the commit index", "before it", "at the first entry"]
)
def test_a_conflict_stops_the_node_permanently(previous: tuple[int, int]) -> None:
    node = LoneNode()
    node.append([entry(index, 1) for index in range(2, 5)], commit=4)
    node.append([], term=2, previous=previous, sender="n3")
    node.advance()
    assert "tracker rejoin" in node.fatal[0]
    with pytest.raises(ConsensusStartError, match="conflicts with the log of the leader"):
        node.power_cycle()


def test_the_leader_tells_all_who_does_not_keep_up() -> None:
    node = LoneNode(5)
    node.lead()
    for _ in range(110):
        for node_id, index in (
            ("n2", 2),
            ("n3", 2),
            ("n4", 1),
        ):  # n4 responds without storing, and n5 is frozen.
            node.acknowledge(node_id, index)
        node.advance()
    follower = LoneNode(5)
    follower.receive(
        "n2", AppendEntries(1, 1, 1, 0, [], 5.0, 0.0, lagging=node.of(AppendEntries)[-1].lagging)
    )
    for status in (node.core.status(), follower.core.status()):
        assert [member.lag for member in status.nodes[3:]] == [Lag.BEHIND, Lag.UNRESPONSIVE]
        assert [member.is_working for member in status.nodes] == [True, True, True, False, False]
