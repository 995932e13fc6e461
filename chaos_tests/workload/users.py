"""The client workload of a chaos run: users who change memberships, publish and remove files, move tags, read,
and watch.

Each client has one operation in flight, or two that race for a tag. A write that fails or has an unknown outcome is
retried once on another tracker with the same idempotency key, as in the real client. Both attempts form one operation
in the history. At most five operations of each key are in flight, which keeps the linearizability search tractable.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import orjson

from chaos_tests.checkers.linearizability import ABSENT, NO_TAG
from chaos_tests.history import Operation, Recorder, WatchRecord
from chaos_tests.trackers.api_client import OBSERVATIONS, Api, Reply
from cluster.client.idempotency import new_idempotency_key
from testkit.peers.processes import PASSWORD

OPERATION_SECONDS = 6.0  # Longer than a tracker's own deadline (5 s), so that its response arrives.
# Each group has one file with a fixed set of versions, and one tag that moves among them. With few versions, the tag
# often returns to one, so that a repeated move would pass its compare-and-set.
TAGGED_FILE, TAGGED_VERSIONS, TAG = "model", 4, "stable"


class Workload:
    """The users, groups and files of a run."""

    def __init__(self, recorder: Recorder, make_api: Callable[[], Api], nodes: list[str], seed: int) -> None:
        self.recorder, self.make_api, self.nodes = recorder, make_api, nodes
        self.random = random.Random(seed)
        self.apis: dict[str, Api] = {}
        self.groups: list[str] = []
        # The users of each group. The first is the owner, and the second an admin.
        self.users_by_group: dict[str, list[str]] = {}
        self._last_tagged: dict[str, int] = {}  # By group, the version that the tag was last seen to name.
        self.stopping = asyncio.Event()
        # The (prefix, revision) at which a watcher relisted. The entry is removed when its next message records the
        # gap.
        self._open_gaps: dict[str, tuple[str, int]] = {}
        # Stops the watchers, which outlive the clients to see the last writes.
        self.stop_watching = asyncio.Event()

    async def set_up(self, groups: int, users_per_group: int) -> None:
        """Create the users and groups. Raises `RuntimeError` if the cluster does not respond."""
        self.groups = [f"group-{number}" for number in range(groups)]
        self.users_by_group = {
            group: [f"user-{number}-{index}" for index in range(users_per_group)]
            for number, group in enumerate(self.groups)
        }
        observer = "observer"
        all_users = [observer, *(user for users in self.users_by_group.values() for user in users)]
        await asyncio.gather(*(self._sign_up(user) for user in all_users))
        await asyncio.gather(*(self._create_group(group, observer) for group in self.groups))

    async def _create_group(self, group: str, observer: str) -> None:
        owner, admin = self.users_by_group[group][:2]
        await self._write_with_retries(owner, "POST", "/v1/groups", {"name": group})
        for user in (observer, admin):
            await self._write_with_retries(user, "POST", f"/v1/groups/{group}/join-requests", None)
            await self._write_with_retries(owner, "PUT", f"/v1/groups/{group}/members/{user}", {})
        await self._write_with_retries(
            owner, "PUT", f"/v1/groups/{group}/members/{admin}/role", {"role": "admin"}
        )
        for number in range(TAGGED_VERSIONS):
            body = self._file_body(f"{number:064x}", True)
            await self._write_with_retries(owner, "PUT", f"/v1/groups/{group}/files/{TAGGED_FILE}", body)

    async def _sign_up(self, user: str) -> None:
        api = self.make_api()
        self.apis[user] = api
        await self._write_with_retries(user, "POST", "/v1/users", {"user": user, "password": PASSWORD})
        for _ in range(50):
            reply = await api.login(self.random.choice(self.nodes), user, PASSWORD)
            if reply.end == "ok":
                return
            await asyncio.sleep(0.1)
        raise RuntimeError(f"{user} cannot sign in: {reply.code} {reply.body}")

    async def _write_with_retries(
        self, user: str, method: str, path: str, body: dict[str, Any] | None
    ) -> Reply:
        key = new_idempotency_key()
        for _ in range(50):
            reply = await self.apis[user].call(
                self.random.choice(self.nodes),
                method,
                path,
                body=body,
                request_id=key,
                seconds=OPERATION_SECONDS,
            )
            if reply.end == "ok" or (reply.end == "rejected" and reply.code == "conflict"):
                return reply
            await asyncio.sleep(0.1)
        raise RuntimeError(f"setting up failed: {method} {path}: {reply.code} {reply.body}")

    async def close(self) -> None:
        for watcher, (prefix, listed) in self._open_gaps.items():
            self.recorder.add(
                WatchRecord(
                    at_ns=self.recorder.now_ns(), watcher=watcher, node="", prefix=prefix, revision=listed + 1,
                    events=[], resumed=True,
                )
            )  # fmt: skip
        for api in self.apis.values():
            await api.close()

    # --- clients ---------------------------------------------------------------------------------

    async def run_client(self, group: str, user: str, seed: int, pause_seconds: float) -> None:
        """Act as one user until `stopping` is set.

        The owner and the admin accept and remove members, and write and read files and tags. The other users request to
        join, leave, and test their access.
        """
        rng = random.Random(seed)
        others = self.users_by_group[group][2:]
        while not self.stopping.is_set():
            if user not in others:
                await self._admin_step(group, user, others, rng)
            else:
                await self._member_step(group, user, rng)
            await asyncio.sleep(pause_seconds * rng.random() * 2)

    async def _admin_step(self, group: str, user: str, others: list[str], rng: random.Random) -> None:
        if rng.random() < 0.3:
            await self._tag_step(group, user, rng)
            return
        roll = rng.random()
        other = rng.choice(others)
        membership = f"membership:{group}:{other}"
        path = f"/v1/groups/{group}/members/{other}"
        if roll < 0.25:
            await self.write(user, "accept", membership, "PUT", path, {}, rng=rng)
        elif roll < 0.40:
            await self.write(user, "kick", membership, "DELETE", path, None, rng=rng)
        elif roll < 0.60:
            await self.read_membership(user, group, other, rng)
        else:
            await self._file_step(group, user, rng)

    async def _member_step(self, group: str, user: str, rng: random.Random) -> None:
        roll = rng.random()
        membership = f"membership:{group}:{user}"
        if roll < 0.30:
            await self.write(
                user, "request", membership, "POST", f"/v1/groups/{group}/join-requests", None, rng=rng
            )
        elif roll < 0.36:
            await self.write(
                user, "leave", membership, "DELETE", f"/v1/groups/{group}/own-membership", None, rng=rng
            )
        elif roll < 0.42:
            path = f"/v1/groups/{group}/own-join-request"
            await self.write(user, "withdraw", membership, "DELETE", path, None, rng=rng)
        else:
            await self.access(user, group, rng)

    async def _file_step(self, group: str, user: str, rng: random.Random) -> None:
        name = f"file-{rng.randrange(3)}"
        key = f"file:{group}:{name}"
        path = f"/v1/groups/{group}/files/{name}"
        roll = rng.random()
        if roll < 0.3:
            manifest = f"{rng.getrandbits(256):064x}"
            await self.write(
                user, "publish", key, "PUT", path, self._file_body(manifest, False), manifest, rng
            )
        elif roll < 0.5:
            manifest = f"{rng.getrandbits(256):064x}"
            await self.write(
                user, "replace", key, "PUT", path, self._file_body(manifest, True), manifest, rng
            )
        elif roll < 0.65:
            await self.write(user, "remove", key, "DELETE", path, None, rng=rng)
        else:
            await self.read_file(user, group, name, rng)

    async def _tag_step(self, group: str, user: str, rng: random.Random) -> None:
        """Read the tag, or let the owner and the admin move or delete it at once, from the same version."""
        key, path = f"tag:{group}:{TAGGED_FILE}", f"/v1/groups/{group}/files/{TAGGED_FILE}"
        expected = self._last_tagged.get(group, NO_TAG)

        def tagged(reply: Reply) -> Any:
            if reply.end != "ok":
                return reply.body.get("reason") or reply.code
            self._last_tagged[group] = reply.body["file"].get("tags", {}).get(TAG, NO_TAG)
            return self._last_tagged[group]

        async def move(actor: str, version: int) -> None:
            body = {"expected": expected, "version": version}
            await self.write(actor, "tag", key, "PUT", f"{path}/tags/{TAG}", body, body, rng, tagged)

        if rng.random() < 0.4:
            await self._read(user, "read", key, path, rng, tagged)
        else:
            versions = rng.sample(range(TAGGED_VERSIONS + 1), 2)
            await asyncio.gather(*map(move, self.users_by_group[group][:2], versions, strict=True))

    @staticmethod
    def _file_body(manifest: str, replace: bool) -> dict[str, Any]:
        return {
            "kind": "file", "size_bytes": 1 << 20, "pieces": 4, "piece_bytes": 1 << 18,
            "manifest_id": manifest, "replace": replace,
        }  # fmt: skip

    # --- operations ------------------------------------------------------------------------------

    async def write(
        self, user: str, name: str, key: str, method: str, path: str, body: dict[str, Any] | None,
        value: Any = "", rng: random.Random | None = None,
        output_of: Callable[[Reply], Any] = lambda reply: reply.code,
    ) -> Operation:  # fmt: skip
        """Send and record a write, with one retry on another tracker if it failed or its outcome is unknown."""
        rng = rng or self.random
        request_id = new_idempotency_key()
        node = rng.choice(self.nodes)
        operation = self.recorder.call(user, name, key, node, value, 2 * OPERATION_SECONDS, request_id)
        reply = await self.apis[user].call(
            node, method, path, body=body, request_id=request_id, seconds=OPERATION_SECONDS
        )
        statuses = str(reply.status)
        if reply.end in ("unknown", "fail"):
            first = reply
            retry_node = rng.choice([other for other in self.nodes if other != node] or self.nodes)
            reply = await self.apis[user].call(
                retry_node, method, path, body=body, request_id=request_id, seconds=OPERATION_SECONDS
            )
            statuses += f", {retry_node} {reply.status}"
            if first.end == "unknown" and reply.end == "fail":
                reply = first  # The first attempt may still take effect.
        # A repeated join request is a no-op, so its revision may belong to another write.
        output: Any = "unchanged" if name == "request" and reply.end == "ok" else output_of(reply)
        if reply.end == "rejected" and reply.code not in OBSERVATIONS:
            reply.end = "unknown" if reply.code == "request_too_old" else "fail"
        self.recorder.end(operation, reply.end, output, reply.revision, detail=statuses)
        return operation

    async def _read(
        self, user: str, name: str, key: str, path: str, rng: random.Random, output_of: Callable[[Reply], Any]
    ) -> Operation:
        node = rng.choice(self.nodes)
        operation = self.recorder.call(user, name, key, node, "", OPERATION_SECONDS)
        reply = await self.apis[user].call(
            node, "GET", path, seconds=OPERATION_SECONDS, query="consistency=linearizable"
        )
        self.recorder.end(
            operation, reply.end, output_of(reply), reply.revision, detail=f"{reply.status} {reply.code}"
        )
        return operation

    async def read_file(self, user: str, group: str, name: str, rng: random.Random) -> Operation:
        def output_of(reply: Reply) -> Any:
            if reply.end == "rejected" and reply.code == "not_found":
                reply.end = "ok"
                return ABSENT
            return reply.body["file"]["manifest_id"] if reply.end == "ok" else reply.code

        return await self._read(
            user, "read", f"file:{group}:{name}", f"/v1/groups/{group}/files/{name}", rng, output_of
        )

    async def read_membership(self, user: str, group: str, other: str, rng: random.Random) -> Operation:
        def output_of(reply: Reply) -> Any:
            if reply.end != "ok":
                return reply.code
            return "member" if any(member["user"] == other for member in reply.body["members"]) else "none"

        return await self._read(
            user, "read", f"membership:{group}:{other}", f"/v1/groups/{group}/members", rng, output_of
        )

    async def access(self, user: str, group: str, rng: random.Random) -> Operation:
        """Test a user's access by listing the group's files. The operation ends as `ok` if access is granted."""
        return await self._read(
            user,
            "access",
            f"membership:{group}:{user}",
            f"/v1/groups/{group}/files",
            rng,
            lambda reply: reply.code,
        )

    # --- watching --------------------------------------------------------------------------------

    async def watch(self, group: str, number: int) -> None:
        """Record a group's watch stream. When the stream breaks, resume from the last revision on a random tracker."""
        rng = random.Random(number)
        watcher = f"{group}/{number}"
        prefix = f"/groups/{group}"
        since, relisted = 0, False
        node = self.nodes[number % len(self.nodes)]
        while not self.stop_watching.is_set():
            try:
                async with self.apis["observer"].stream(node, prefix, since) as response:
                    if response.status == 410:
                        reply = await self.apis["observer"].call(node, "GET", f"/v1/groups/{group}/files")
                        if reply.end == "ok" and reply.revision is not None:
                            since, relisted = reply.revision, True
                            self._open_gaps[watcher] = prefix, since
                    elif response.status == 200:
                        async for line in response.content:
                            message = orjson.loads(line[5:]) if line.startswith(b"data:") else {}
                            if message.get("events"):
                                since = message["revision"]
                                self.recorder.add(
                                    WatchRecord(
                                        at_ns=self.recorder.now_ns(), watcher=watcher, node=node, prefix=prefix,
                                        revision=since, events=message["events"], resumed=relisted,
                                    )
                                )  # fmt: skip
                                relisted = False
                                self._open_gaps.pop(watcher, None)
                            if self.stop_watching.is_set():
                                return
            except OSError, TimeoutError, asyncio.IncompleteReadError, ValueError:
                pass  # Broken streams are expected under faults.
            except Exception as error:
                if type(error).__module__.partition(".")[0] != "aiohttp":
                    raise
            node = rng.choice(self.nodes)
            await asyncio.sleep(0.1)


def path_of(key: str) -> str:
    """Return the event path that corresponds to a history key."""
    kind, group, subject = key.split(":", 2)
    return f"/groups/{group}/{'members' if kind == 'membership' else 'files'}/{subject}"


def trace(operation: Operation) -> tuple[str, str] | None:
    """Return the (path, event type) that an acknowledged write must have left in the log, or None if unchecked."""
    event_type = {
        "publish": "file.published", "remove": "file.removed", "accept": "member.added", "kick": "member.removed",
        "leave": "member.removed",
    }.get(operation.name)  # fmt: skip
    return (path_of(operation.key), event_type) if event_type else None


def fold(event: dict[str, Any]) -> tuple[str, Any] | None:
    """Return the history key that an event changes and its new value, or None for other events."""
    parts = event["path"].split("/")
    if parts[3:] == ["files", TAGGED_FILE]:
        return f"tag:{parts[2]}:{TAGGED_FILE}", event["value"].get("tags", {}).get(TAG, NO_TAG)
    if len(parts) == 5 and parts[3] == "files":
        gone = event["type"] == "file.removed"
        return f"file:{parts[2]}:{parts[4]}", ABSENT if gone else event["value"]["manifest_id"]
    if len(parts) == 5 and parts[3] == "members":
        return f"membership:{parts[2]}:{parts[4]}", "none" if event["type"] == "member.removed" else "member"
    return None
