"""The peers of a chaos run: sets them up, keeps them sharing and downloading files, and records what happens.

The history receives each peer's uptime intervals, each download, and periodic reads of the swarm membership.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from chaos_tests.history import FOREVER_NS, Fault, Presence, Recorder, Transfer, Uptime
from chaos_tests.peers.chaos_peer import ChaosPeer
from chaos_tests.small_disks import SmallDisks
from chaos_tests.trackers.api_client import Api
from peer.storage.trash import TRASH
from testkit.network.ports import free_ports
from testkit.peers.processes import CommandFailed
from trimaran.reports import Progress

SHARE_SECONDS_MAX = 120.0
SETTLE_SECONDS = 5.0  # By then, the trackers list the seeders of a new file.
REANNOUNCE_SECONDS = 12.0
SMALL_DISK_BYTES = 256 << 20
CORRUPTION_FAULT = "peer sends corrupt data"
NEARLY_DONE_FRACTION = 0.6
PROGRESS_EVERY_NS = 1_000_000_000


class SharedFile(NamedTuple):
    path: Path
    sha256: str
    size_bytes: int
    seeders: list[str]
    from_ns: int  # From this time on, the trackers must list the seeders.


class Swarm:
    """The peers and files of one run, all in one group."""

    def __init__(
        self, folder: Path, recorder: Recorder, urls: dict[str, str], ca: Path, seed: int, rate: str
    ) -> None:
        self.folder, self.recorder, self.urls, self.ca, self.seed = folder, recorder, urls, ca, seed
        self.random = random.Random(f"swarm/{seed}")
        # Each peer's upload limit in CLI syntax, so that downloads last long enough to meet faults.
        self.rate = rate
        self.peers: dict[str, ChaosPeer] = {}
        self.files: dict[str, SharedFile] = {}
        self.group = "swarm"
        self.small_disks = SmallDisks(SMALL_DISK_BYTES)
        self._running: list[Transfer] = []
        folder.mkdir(parents=True, exist_ok=True)

    # --- set-up -----------------------------------------------------------------------------------

    async def set_up(
        self,
        peers: int,
        files: int,
        size_bytes: int,
        seeders_per_file: int = 2,
        *,
        with_faulty_peers: bool = False,
    ) -> None:
        """Create the users, their group, the peers and the first files.

        With `with_faulty_peers`, the last peer has a small disk, and the second-to-last peer sends corrupt data.
        """
        for number, port in enumerate(free_ports(peers)):
            has_small_disk = with_faulty_peers and number == peers - 1
            if has_small_disk:
                self.small_disks.mount(self.folder / f"peer-{number}")
            peer = self.new_peer(f"peer-{number}", port)
            self.peers[peer.name] = peer
            peer.is_malicious = with_faulty_peers and number == peers - 2
            peer.has_small_disk = has_small_disk and self.small_disks.are_mounted
            await peer.link.start()
        await asyncio.gather(
            *(
                peer.run("register", f"swarm-{number}", seconds=120)
                for number, peer in enumerate(self.peers.values())
            )
        )
        first, *others = self.peers.values()
        await first.run("group", "create", self.group)
        await asyncio.gather(*(peer.run("group", "join", self.group) for peer in others))
        for number in range(1, peers):
            await first.run("member", "accept", self.group, f"swarm-{number}")
        await asyncio.gather(*(self.start(peer) for peer in self.peers.values()))
        names = list(self.peers)
        for number in range(files):
            seeders = [names[(number + offset) % peers] for offset in range(seeders_per_file)]
            await self.share_new(f"source-{number}.bin", size_bytes, seeders)

    def new_peer(self, name: str, port: int = 0) -> ChaosPeer:
        return ChaosPeer(name, self.folder, list(self.urls.values()), self.ca, port=port, seed=self.seed)

    async def share_new(self, name: str, size_bytes: int, seeders: list[str]) -> None:
        """Create a file of random bytes, and have these peers share it. Raises `CommandFailed`."""
        path = self.folder / name
        digest = await asyncio.to_thread(_random_file, path, size_bytes)
        for seeder in seeders:
            await self.share(self.peers[seeder], path)
        from_ns = self.recorder.now_ns() + int(SETTLE_SECONDS * 1e9)
        self.files[name] = SharedFile(path, digest, size_bytes, seeders, from_ns)

    async def share_next_version(self, name: str) -> None:
        """Change a file in place, and let its seeders share it again. Raises `CommandFailed`."""
        shared = self.files[name] = self.files[name]._replace(from_ns=FOREVER_NS)
        digest = await asyncio.to_thread(_edit, shared.path, self.random)
        first, *others = (self.peers[seeder] for seeder in shared.seeders)
        await self.share(first, shared.path, "--replace")
        for peer in others:
            await self.share(peer, shared.path)
        self.files[name] = shared._replace(
            sha256=digest,
            size_bytes=shared.path.stat().st_size,
            from_ns=self.recorder.now_ns() + int(SETTLE_SECONDS * 1e9),
        )

    async def share(self, peer: ChaosPeer, path: Path, *options: str) -> None:
        """Share a file, retrying while the trackers are unavailable. Raises `CommandFailed` after a timeout."""
        until = asyncio.get_running_loop().time() + SHARE_SECONDS_MAX
        while True:
            try:
                report = await peer.run("share", str(path), "--group", self.group, *options)
                if not report["is_waiting"]:
                    return
                raise CommandFailed(f"the share of {path} waits for a tracker", -1)
            except CommandFailed:
                if asyncio.get_running_loop().time() > until:
                    raise
            await asyncio.sleep(1)

    async def forget(self, name: str) -> None:
        """Remove a file from the group and from the disks."""
        shared = self.files.pop(name)
        with contextlib.suppress(CommandFailed):
            await self.peers[shared.seeders[0]].run("rm", f"{self.group}/{name}")
        shared.path.unlink(missing_ok=True)
        for peer in self.peers.values():
            (peer.target / name).unlink(missing_ok=True)
            for old in (peer.target / TRASH).glob(f"*-{name}"):
                old.unlink()

    async def start(self, peer: ChaosPeer) -> None:
        if not peer.is_alive:
            await peer.serve(self.rate)
            peer.life = Uptime(
                peer=peer.name, peer_id=peer.peer_id, from_ns=self.recorder.now_ns(), to_ns=FOREVER_NS
            )
            peer.running.set()

    def kill(self, peer: ChaosPeer) -> None:
        """Kill a peer and its running commands with SIGKILL."""
        peer.running.clear()
        self._end_uptime(peer)
        peer.kill()

    def _end_uptime(self, peer: ChaosPeer) -> None:
        """Record that the peer can no longer announce itself."""
        if peer.life is not None:
            peer.life.to_ns = self.recorder.now_ns()
            self.recorder.add(peer.life)
            peer.life = None

    @contextlib.contextmanager
    def exempt_from_lease_check(self, peer: ChaosPeer) -> Iterator[None]:
        """Exempt a peer from the lease check during a fault.

        Others may report it, which hides it until it reannounces.
        """
        self._end_uptime(peer)
        try:
            yield
        finally:
            if peer.is_alive:
                from_ns = self.recorder.now_ns() + int(REANNOUNCE_SECONDS * 1e9)
                peer.life = Uptime(peer=peer.name, peer_id=peer.peer_id, from_ns=from_ns, to_ns=FOREVER_NS)

    # --- downloading ------------------------------------------------------------------------------

    async def download(self, peer: ChaosPeer, name: str, seconds: float) -> Transfer:
        """Download a file, retrying after every failure for up to `seconds`, and record the transfer."""
        shared = self.files[name]
        transfer = Transfer(
            peer=peer.name, group=self.group, name=name, begin_ns=self.recorder.now_ns(),
            size_bytes=shared.size_bytes, wanted_sha256=shared.sha256, progress=[],
        )  # fmt: skip

        def record_progress(progress: Progress) -> None:
            now = self.recorder.now_ns()
            if not transfer.progress or now > transfer.progress[-1][0] + PROGRESS_EVERY_NS:
                transfer.progress.append((now, progress.done_bytes))

        until = asyncio.get_running_loop().time() + seconds
        self._running.append(transfer)
        try:
            while not transfer.got_sha256:
                remaining_seconds = until - asyncio.get_running_loop().time()
                if remaining_seconds <= 0:
                    break
                try:
                    await asyncio.wait_for(peer.running.wait(), remaining_seconds)
                    await peer.get(self.group, name, remaining_seconds, record_progress)
                    transfer.exit_code = 0
                    transfer.got_sha256 = await asyncio.to_thread(_sha256, peer.target / name)
                except (CommandFailed, TimeoutError) as error:
                    transfer.exit_code = error.code if isinstance(error, CommandFailed) else -1
                    await asyncio.sleep(0.5)
        finally:
            self._running.remove(transfer)
            transfer.end_ns = self.recorder.now_ns()
            self.recorder.add(transfer)
        return transfer

    def has_running_download(self) -> bool:
        """Whether a download has begun and is not near its end."""
        return any(
            transfer.progress and transfer.progress[-1][1] < NEARLY_DONE_FRACTION * transfer.size_bytes
            for transfer in self._running
        )

    async def rounds(self, size_bytes: int, until_ns: int) -> None:
        """Keep downloads running until `until_ns`. Each round downloads the files, then their next versions.

        Every later round uses a new file. Returns when the last round has finished.
        """
        current = list(self.files)  # A copy, because peer faults add and remove their own files.
        number = len(current)
        names = list(self.peers)
        while True:
            await self._download_everywhere(current)
            for name in current:
                await self.share_next_version(name)
            await self._download_everywhere(current)
            if self.recorder.now_ns() > until_ns:
                return
            for name in current:
                await self.forget(name)
            current = []
            honest = [name for name in names if not self.peers[name].is_malicious]
            malicious = [name for name in names if self.peers[name].is_malicious]
            seeders = [honest[number % len(honest)], *malicious][:2]
            while not current and self.recorder.now_ns() < until_ns:
                name = f"source-{number}.bin"
                # Sharing fails while the trackers are down.
                with contextlib.suppress(CommandFailed):
                    await self.share_new(name, size_bytes, seeders)
                    current = [name]
            number += 1

    async def _download_everywhere(self, names: list[str]) -> None:
        await asyncio.gather(
            *(
                self.download(peer, name, 600)
                for name in names
                for peer in self.peers.values()
                # The malicious peer gets banned, so no peer would serve it.
                if peer.name not in self.files[name].seeders and not peer.is_malicious
            )
        )

    async def observe(self, api: Api, nodes: list[str], stop: asyncio.Event) -> None:
        """Record the swarm membership with linearizable reads, until `stop` is set."""
        known = {peer.peer_id for peer in self.peers.values()}
        while not stop.is_set():
            for name, shared in list(self.files.items()):
                call_ns = self.recorder.now_ns()
                reply = await api.call(
                    self.random.choice(nodes), "GET", f"/v1/groups/{self.group}/files/{name}/swarm", seconds=4,
                    query="consistency=linearizable",
                )  # fmt: skip
                if reply.end == "ok" and call_ns > shared.from_ns and self.files.get(name) is shared:
                    now = self.recorder.now_ns()
                    seen = {row["peer_id"] for row in reply.body["peers"]}
                    wanted = {self.peers[seeder].peer_id for seeder in shared.seeders}
                    for peer_id in known & (wanted | seen):
                        self.recorder.add(
                            Presence(at_ns=now, call_ns=call_ns, peer_id=peer_id, seen=peer_id in seen)
                        )
            await asyncio.sleep(0.5)

    def record_corruption_fault(self, begin_ns: int) -> None:
        """Record the malicious peer's corrupt blocks as one fault that spans the whole run."""
        for peer in self.peers.values():
            if peer.is_malicious:
                corrupted = peer.log.read_text(errors="replace").count('RIG {"corrupted"')
                self.recorder.add(
                    Fault(
                        kind=CORRUPTION_FAULT, target=peer.name, begin_ns=begin_ns, end_ns=self.recorder.now_ns(), had_effect=corrupted > 0,
                        detail=f"{corrupted} blocks corrupted before encryption",
                    )
                )  # fmt: skip

    async def tear_down(self) -> None:
        for peer in self.peers.values():
            self.kill(peer)
            await peer.link.stop()


def _random_file(path: Path, size_bytes: int) -> str:
    """Write a file of random bytes, and return its SHA-256."""
    digest = hashlib.sha256()
    with path.open("wb") as file:
        for _ in range(size_bytes >> 20):
            block = os.urandom(1 << 20)
            digest.update(block)
            file.write(block)
    return digest.hexdigest()


def _edit(path: Path, rng: random.Random) -> str:
    """Replace a quarter of a file with slightly longer random data, and return the new SHA-256."""
    old = path.read_bytes()
    count = len(old) // 4
    offset = rng.randrange(len(old) - count)
    path.write_bytes(old[:offset] + os.urandom(count + 33) + old[offset + count :])
    return _sha256(path)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
