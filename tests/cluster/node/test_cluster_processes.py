"""A cluster of three tracker processes keeps acknowledged writes when any of them crashes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import orjson
import pytest

from cluster.api.invite_links import parse_invite_link
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, TrackerError
from cluster.node.config import load_config
from cluster.node.init import init_join
from cluster.node.process import EXIT_CONFLICT, EXIT_STORAGE
from cluster.service.authority import AuthorityError
from testkit.files import paths_below
from testkit.invites import new_tracker_invite
from testkit.logins import log_in
from testkit.network.ports import free_base_port, free_ports
from testkit.trackers.processes import Tracker, Trackers
from testkit.waiting import until

PASSWORD = "correct horse battery"
DEADLINE_SECONDS = 30.0


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    made = Trackers(tmp_path / "cluster")
    try:
        await made.start()
        yield made
    finally:
        await made.close()


async def sign_in(client: TrackerClient, user: str = "ada") -> TrackerClient:
    await client.register(user, PASSWORD)
    return await log_in(client, user, PASSWORD)


async def group_names(client: TrackerClient) -> set[str]:
    return {group.name for group in (await client.list_groups()).groups}


class Writer:
    """Creates groups in a loop, and records which were acknowledged."""

    def __init__(self, client: TrackerClient, prefix: str = "w") -> None:
        self._client = client
        self._prefix = prefix
        self.acknowledged: list[str] = []
        self.errors: list[TrackerError] = []
        self._task = asyncio.create_task(self._write())

    async def _write(self) -> None:
        number = 0
        while True:
            number += 1
            name = f"{self._prefix}{number}"
            try:
                await self._client.create_group(name)
                self.acknowledged.append(name)
            except TrackerError as error:
                self.errors.append(error)
            # The pause grows, so that the user stays within the quota of groups even if a restart is slow.
            await asyncio.sleep(number / 5000)

    async def more(self, number: int) -> None:
        goal = len(self.acknowledged) + number
        await until(
            lambda: len(self.acknowledged) > goal, DEADLINE_SECONDS, f"{goal} writes, {self.errors[-1:]}"
        )

    async def stop(self) -> set[str]:
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task
        return set(self.acknowledged)


@pytest.mark.smoke
async def test_nothing_acknowledged_is_lost(trackers: Trackers) -> None:
    me = await sign_in(trackers.client("n1"))
    # A write through one node is immediately visible on another.
    elsewhere = trackers.client("n2").with_login(me._login)
    await elsewhere.create_group("hulls")
    assert "hulls" in await group_names(trackers.client("n3").with_login(me._login))

    # Kill the leader during writes.
    writer = Writer(trackers.client().with_login(me._login))
    await writer.more(30)
    leader = await trackers.leader()
    trackers.kill(leader)
    await writer.more(30)
    assert not writer.errors, "the client hides the loss of a node"
    others = [node_id for node_id in trackers.nodes if node_id != leader]
    assert await trackers.leader() in others

    # The restarted node catches up while writes continue.
    await trackers.start(leader)
    await writer.more(10)
    names = await writer.stop()
    for node_id in trackers.nodes:
        assert await group_names(trackers.client(node_id).with_login(me._login)) >= names | {"hulls"}

    # Kill all nodes at once.
    trackers.kill()
    with pytest.raises(TrackerError):
        await me.with_timeout(0.5).whoami()
    await trackers.start()
    for node_id in trackers.nodes:
        again = trackers.client(node_id).with_login(me._login)
        assert (await again.whoami()).user == "ada", "sessions outlive the cluster's restart"
        assert await group_names(again) >= names | {"hulls"}


async def test_a_fourth_node_joins_by_invite_and_is_removed(trackers: Trackers, tmp_path: Path) -> None:
    me = await sign_in(trackers.client())
    await me.create_group("before")
    operator = trackers.client(operator=True)
    with pytest.raises(ApiProblem) as caught:
        await new_tracker_invite(trackers.client(), "n4", "127.0.0.1:1")
    assert caught.value.status == 403

    with pytest.raises(ApiProblem) as caught:
        await new_tracker_invite(operator, "n1", "127.0.0.1:1")
    assert caught.value.code == "conflict"

    port, raft_port = free_ports(2)
    invite = await new_tracker_invite(operator, "n4", f"127.0.0.1:{raft_port}")
    link = parse_invite_link(invite)
    assert link.node == ("n4", f"127.0.0.1:{raft_port}")
    secret = link.secret
    for kept in paths_below(trackers.folder):
        assert not kept.is_file() or secret.encode() not in kept.read_bytes(), "the nodes keep only a hash"
    flags = {"http": f"127.0.0.1:{port}"}
    with pytest.raises(AuthorityError, match="another cluster"):
        await init_join(str(link._replace(pin="A" * 22)), tmp_path / "x", flags, {})
    with pytest.raises(ApiProblem, match="is for n4"):
        await init_join(str(link._replace(node=("n5", link.node[1]))), tmp_path / "x", flags, {})
    assert not (tmp_path / "x").exists()
    folder = trackers.folder / "n4"
    await init_join(invite, folder, flags, {})
    with pytest.raises(ApiProblem, match="already used"):
        await init_join(invite, tmp_path / "thief", flags, {})
    assert not (tmp_path / "thief").exists()

    trackers.nodes["n4"] = Tracker(load_config(folder, environment={}))
    await trackers.start("n4")
    new = trackers.client("n4").with_login(me._login)
    assert "before" in await group_names(new)
    await new.create_group("through-n4")

    async def counted() -> bool:
        status = await trackers.status("n1")
        return status is not None and any(
            n.id == "n4" and n.role in ("follower", "leader") for n in status.nodes
        )

    await until(counted, DEADLINE_SECONDS, "n4 counts")
    # The new node votes: with one of the first three down, three of four still form a majority.
    trackers.kill("n1")
    await trackers.client("n2", "n3", "n4").with_login(me._login).create_group("without-n1")
    await trackers.start("n1")

    await operator.with_timeout(30).remove_node("n4")
    removed = trackers.nodes.pop("n4")
    assert removed.process is not None
    await until(lambda: not removed.is_alive, DEADLINE_SECONDS, "the removed node ends")
    assert removed.process.exit_code == 1
    assert "removed" in removed.log.read_text().splitlines()[-1], "it says why it ended"
    status = await trackers.client("n1", "n2", "n3").status()
    assert sorted(node.id for node in status.nodes) == ["n1", "n2", "n3"]
    assert await group_names(trackers.client().with_login(me._login)) >= {
        "before",
        "through-n4",
        "without-n1",
    }


async def test_lagging_node_does_not_reject_valid_requests(trackers: Trackers) -> None:
    """A restarted node's first response already reflects the writes acknowledged while it was down."""
    trackers.kill("n3")
    me = await sign_in(trackers.client("n1", "n2"))
    for number in range(200):
        await me.create_group(f"g{number}")
    trackers.nodes["n3"].start()
    await until(lambda: trackers.nodes["n3"].is_serving, DEADLINE_SECONDS, "n3 serves")
    late = trackers.client("n3").with_login(me._login)
    assert (await late.whoami()).user == "ada"
    assert len(await group_names(late)) == 200


async def test_node_locks_its_folder_and_raises_its_descriptor_limit(tmp_path: Path) -> None:
    trackers = Trackers(tmp_path / "cluster", 1, prefix=("sh", "-c", 'ulimit -Sn 256 && exec "$@"', "sh"))
    try:
        await trackers.start()
        if sys.platform == "linux":  # The metrics include the limit only on Linux.
            assert "process_max_fds 256.0" not in await trackers.client(operator=True).metrics()
        second = subprocess.run(
            [sys.executable, "-m", "cluster.node.node", str(trackers.nodes["n1"].folder)],
            stdin=subprocess.PIPE,
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
        assert second.returncode == EXIT_CONFLICT
        assert "already runs" in second.stderr
        assert "Traceback" not in second.stderr
        assert second.stdout == ""
        assert await trackers.terminate("n1") == 0
        (trackers.nodes["n1"].folder / "raft").rename(tmp_path / "lost")
        third = subprocess.run(
            [sys.executable, "-m", "cluster.node.node", str(trackers.nodes["n1"].folder)],
            stdin=subprocess.PIPE,
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
        assert third.returncode == EXIT_STORAGE, "a node that lost its log does not vote as its old self"
        assert "Traceback" not in third.stderr
    finally:
        await trackers.close()


_PARENT = """
import asyncio, sys
from pathlib import Path
import orjson
from cluster.node.local_cluster import LocalCluster, prepare

async def main():
    cluster = LocalCluster(
        prepare(Path(sys.argv[1]), 3, int(sys.argv[2])),
        lambda node_id, code: print(node_id, code, file=sys.stderr, flush=True),
    )
    await cluster.start()
    print(orjson.dumps(dict(nodes=cluster.nodes, ca=str(cluster.ca))).decode(), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


def _lives(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


async def test_local_trackers_exit_with_their_parent_and_are_not_restarted(tmp_path: Path) -> None:
    parent = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        _PARENT,
        str(tmp_path / "cluster"),
        str(free_base_port(3)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    pids: list[int] = []
    try:
        assert parent.stdout is not None
        assert parent.stderr is not None
        line = await asyncio.wait_for(parent.stdout.readline(), DEADLINE_SECONDS)
        document = orjson.loads(line)
        assert Path(document["ca"]).is_file()
        pids = [node["pid"] for node in document["nodes"]]
        urls = [node["http"] for node in document["nodes"]]
        os.kill(pids[1], signal.SIGKILL)
        said = await asyncio.wait_for(parent.stderr.readline(), DEADLINE_SECONDS)
        assert said.split() == [b"n2", b"-9"]
        async with TrackerClient(urls, ca=Path(document["ca"])) as client:
            await client.register("ada", PASSWORD)
        assert not _lives(pids[1])
        parent.kill()
        await parent.wait()

        await until(lambda: not any(_lives(pid) for pid in pids), DEADLINE_SECONDS, "the children are gone")
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        with suppress(ProcessLookupError):
            parent.kill()
        await parent.wait()
