"""The swarm of a chaos run: real peers, the files that they share, and their downloads.

Owned here: setting the peers up, starting and killing them with their lives recorded, sharing files, long downloads, and
readings of who is in the swarm. `peer_faults.py` has the faults.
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

from chaos_tests.history import FOREVER_NS, Fault, Life, Presence, Recorder, Transfer
from chaos_tests.peers.chaos_peer import ChaosPeer
from chaos_tests.small_disks import SmallDisks
from chaos_tests.trackers.api_client import Api
from peer.storage.trash import TRASH
from testkit.peers.processes import CommandFailed
from testkit.ports import free_ports
from trimaran.reports import Progress

SHARE_SECONDS_MAX = 120.0
SETTLE_SECONDS = 5.0  # after which the trackers know the seeders of a new file
ANNOUNCED_AGAIN_SECONDS = 12.0
SMALL_DISK_BYTES = 256 << 20
LIES = "peer sends wrong bytes"
FAR_TO_GO = 0.6
PROGRESS_EVERY_NS = 1_000_000_000


class SharedFile(NamedTuple):
    path: Path
    sha256: str
    size_bytes: int
    seeders: list[str]
    from_ns: int  # its seeders are in the trackers' books by then


class Swarm:
    def __init__(
        self, folder: Path, recorder: Recorder, urls: dict[str, str], ca: Path, seed: int, rate: str
    ) -> None:
        self.folder, self.recorder, self.urls, self.ca, self.seed = folder, recorder, urls, ca, seed
        self.random = random.Random(f"swarm/{seed}")
        self.rate = rate  # of each peer's upload, as the command takes it: it makes downloads last
        self.peers: dict[str, ChaosPeer] = {}
        self.files: dict[str, SharedFile] = {}
        self.group = "swarm"
        self.small_disks = SmallDisks(SMALL_DISK_BYTES)
        self._running: list[Transfer] = []
        folder.mkdir(parents=True, exist_ok=True)

    # --- setting up -------------------------------------------------------------------------------

    async def set_up(
        self, peers: int, files: int, size_bytes: int, seeders_per_file: int = 2, *, hurt: bool = False
    ) -> None:
        """Create the users, their group, the peers and the first files, before any fault. With `hurt`, the last peer
        has a small disk and the last but one sends wrong bytes.
        """
        for number, port in enumerate(free_ports(peers)):
            has_small_disk = hurt and number == peers - 1
            if has_small_disk:
                self.small_disks.mount(self.folder / f"peer-{number}")
            peer = self.new_peer(f"peer-{number}", port)
            self.peers[peer.name] = peer
            peer.lies = hurt and number == peers - 2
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
            seeders = [names[(number + k) % peers] for k in range(seeders_per_file)]
            await self.share_new(f"source-{number}.bin", size_bytes, seeders)

    def new_peer(self, name: str, port: int = 0) -> ChaosPeer:
        return ChaosPeer(name, self.folder, list(self.urls.values()), self.ca, port=port, seed=self.seed)

    async def share_new(self, name: str, size_bytes: int, seeders: list[str]) -> None:
        """Make a file of random bytes and let peers share it. Raises `CommandFailed`."""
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
        """Share a file, and repeat it after a refusal, as a person would while trackers are down. Raises
        `CommandFailed`.
        """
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
            peer.life = Life(
                peer=peer.name, peer_id=peer.peer_id, from_ns=self.recorder.now_ns(), to_ns=FOREVER_NS
            )
            peer.running.set()

    def kill(self, peer: ChaosPeer) -> None:
        """End the peer as `kill -9` does, and the commands that talk to it."""
        peer.running.clear()
        self.silent(peer)
        peer.kill()

    def silent(self, peer: ChaosPeer) -> None:
        """Record that the peer can announce itself no more."""
        if peer.life is not None:
            peer.life.to_ns = self.recorder.now_ns()
            self.recorder.add(peer.life)
            peer.life = None

    @contextlib.contextmanager
    def out_of_touch(self, peer: ChaosPeer) -> Iterator[None]:
        """The others cannot reach the peer while this lasts. They may report it, which hides it until it announces again."""
        self.silent(peer)
        try:
            yield
        finally:
            if peer.is_alive:
                from_ns = self.recorder.now_ns() + int(ANNOUNCED_AGAIN_SECONDS * 1e9)
                peer.life = Life(peer=peer.name, peer_id=peer.peer_id, from_ns=from_ns, to_ns=FOREVER_NS)

    # --- downloading ------------------------------------------------------------------------------

    async def download(self, peer: ChaosPeer, name: str, seconds: float) -> Transfer:
        """Download a file, asking again after every interruption, as a person would."""
        shared = self.files[name]
        transfer = Transfer(
            peer=peer.name, group=self.group, name=name, begin_ns=self.recorder.now_ns(),
            size_bytes=shared.size_bytes, wanted_sha256=shared.sha256, progress=[],
        )  # fmt: skip

        def follow(progress: Progress) -> None:
            now = self.recorder.now_ns()
            if not transfer.progress or now > transfer.progress[-1][0] + PROGRESS_EVERY_NS:
                transfer.progress.append((now, progress.done_bytes))

        until = asyncio.get_running_loop().time() + seconds
        self._running.append(transfer)
        try:
            while not transfer.got_sha256 and (left := until - asyncio.get_running_loop().time()) > 0:
                try:
                    await asyncio.wait_for(peer.running.wait(), left)
                    await peer.get(self.group, name, left, follow)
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
            transfer.progress and transfer.progress[-1][1] < FAR_TO_GO * transfer.size_bytes
            for transfer in self._running
        )

    async def rounds(self, size_bytes: int, until_ns: int) -> None:
        """Download all files and their next versions. Then share and download new ones until the time is up, so that there
        always are running downloads. Returns when the last one has ended.
        """
        own = list(self.files)  # a fault of a peer shares and forgets files of its own meanwhile
        number = len(own)
        names = list(self.peers)
        while True:
            await self._download_everywhere(own)
            for name in own:
                await self.share_next_version(name)
            await self._download_everywhere(own)
            if self.recorder.now_ns() > until_ns:
                return
            for name in own:
                await self.forget(name)
            own = []
            honest = [name for name in names if not self.peers[name].lies]
            seeders = [honest[number % len(honest)], *(n for n in names if self.peers[n].lies)][:2]
            while not own and self.recorder.now_ns() < until_ns:
                name = f"source-{number}.bin"
                with contextlib.suppress(CommandFailed):  # sharing anew needs the trackers
                    await self.share_new(name, size_bytes, seeders)
                    own = [name]
            number += 1

    async def _download_everywhere(self, names: list[str]) -> None:
        await asyncio.gather(
            *(
                self.download(peer, name, 600)
                for name in names
                for peer in self.peers.values()
                # A lying peer comes into quarantine, where nobody serves it.
                if peer.name not in self.files[name].seeders and not peer.lies
            )
        )

    async def observe(self, api: Api, nodes: list[str], stop: asyncio.Event) -> None:
        """Record who is in the swarms, by linearizable reads, until `stop`."""
        known = {peer.peer_id for peer in self.peers.values()}
        while not stop.is_set():
            for name, shared in list(self.files.items()):
                call = self.recorder.now_ns()
                reply = await api.call(
                    self.random.choice(nodes), "GET", f"/v1/groups/{self.group}/files/{name}/swarm", seconds=4,
                    query="consistency=linearizable",
                )  # fmt: skip
                if reply.end == "ok" and call > shared.from_ns and self.files.get(name) is shared:
                    now = self.recorder.now_ns()
                    seen = {row["peer_id"] for row in reply.body["peers"]}
                    wanted = {self.peers[p].peer_id for p in shared.seeders}
                    for peer_id in known & (wanted | seen):
                        self.recorder.add(
                            Presence(at_ns=now, call_ns=call, peer_id=peer_id, seen=peer_id in seen)
                        )
            await asyncio.sleep(0.5)

    def tell_lies(self, begin_ns: int) -> None:
        """Record the wrong bytes of the lying peer as one fault that lasted for the whole run."""
        for peer in self.peers.values():
            if peer.lies:
                lies = peer.log.read_text(errors="replace").count('RIG {"lies"')
                self.recorder.add(
                    Fault(
                        kind=LIES, target=peer.name, begin_ns=begin_ns, end_ns=self.recorder.now_ns(), bit=lies > 0,
                        detail=f"{lies} blocks garbled under intact TLS",
                    )
                )  # fmt: skip

    async def tear_down(self) -> None:
        for peer in self.peers.values():
            self.kill(peer)
            await peer.link.stop()


def _random_file(path: Path, size_bytes: int) -> str:
    """Fill a new file; returns its SHA-256."""
    digest = hashlib.sha256()
    with path.open("wb") as file:
        for _ in range(size_bytes >> 20):
            block = os.urandom(1 << 20)
            digest.update(block)
            file.write(block)
    return digest.hexdigest()


def _edit(path: Path, chance: random.Random) -> str:
    """Put other bytes, and a few more, in the place of a quarter of a file; returns its SHA-256."""
    old = path.read_bytes()
    count = len(old) // 4
    place = chance.randrange(len(old) - count)
    path.write_bytes(old[:place] + os.urandom(count + 33) + old[place + count :])
    return _sha256(path)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
