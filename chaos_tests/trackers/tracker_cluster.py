"""A cluster of real tracker processes for chaos tests, with a fault-injecting proxy on every connection.

`TrackerCluster` sets the cluster up and tears it down, and starts, kills and pauses its nodes. The nodes use a
patched entry point that dials through the proxies, because production code has no such setting.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import ssl
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from chaos_tests import shutdown
from chaos_tests.history import Fault, Recorder
from chaos_tests.small_disks import SmallDisks
from chaos_tests.trackers import status_recorder, wall_clock
from chaos_tests.trackers.api_client import Api
from chaos_tests.trackers.links import DirectedLink, NetworkLinks
from testkit.files import paths_below
from testkit.network.ports import free_ports
from testkit.trackers.processes import Tracker, create_trackers
from testkit.trackers.slow_disk import SlowDisk
from testkit.waiting import until

PROGRAM = ("-m", "chaos_tests.trackers.node_entry", "--data-dir")
START_SECONDS = 60.0
SMALL_DISK_BYTES = 96 << 20
REJECTED_SECONDS_MAX = 15.0


class TrackerCluster:
    """The trackers of one run, named n1, n2 and so on. The first node holds the CA key and the operator certificate."""

    has_proxies = True  # Whether the Raft connections go through proxies.

    def __init__(
        self,
        folder: Path,
        recorder: Recorder,
        nodes: int,
        seed: int,
        *,
        corrections_off: str = "",
        raft_settings: Mapping[str, float] | None = None,
        idempotency_cache_size: int = 0,
    ) -> None:
        self.folder, self.recorder, self.seed = folder, recorder, seed
        self.ca = folder / "ca.pem"
        self.node_ids = [f"n{i + 1}" for i in range(nodes)]
        self.nodes: dict[str, Tracker] = {}
        self.links = NetworkLinks(seed)
        self.clocks: dict[str, wall_clock.WallClock] = {}
        self.slow_disks = {node_id: SlowDisk(folder / f"{node_id}.delay") for node_id in self.node_ids}
        self.small_disks = SmallDisks(SMALL_DISK_BYTES)
        self.makes_snapshots = "log_bytes_before_snapshot" in (raft_settings or {})
        # Held during each peer fault, and by tracker faults that must not overlap one.
        self.peer_fault_lock = asyncio.Lock()
        # Whether a download is running. Set by runs that have peers.
        self.is_download_running: Callable[[], bool] = lambda: True
        self.program: Sequence[str] = PROGRAM  # The upgrade fault replaces it.
        self._missing: list[str] = []
        self._variables = {
            # Cheap password hashes leave the CPU to the code under test.
            "TRIMARAN_SERVICE_HASH_MEMORY_KIB": "256",
            "TRIMARAN_SERVICE_HASH_PASSES": "1",
            # Lift the per-user rate limit, because a few users make all the writes.
            "TRIMARAN_SERVICE_USER_CHANGES_PER_SECOND": "1000000",
            "TRIMARAN_RIG_CORRECTIONS_OFF": corrections_off,
            "TRIMARAN_RIG_IDEMPOTENCY_CACHE_SIZE": str(idempotency_cache_size or ""),
            **{
                f"TRIMARAN_RAFT_SETTINGS_{name.upper()}": str(value)
                for name, value in (raft_settings or {}).items()
            },
        }
        self._tasks: set[asyncio.Task[None]] = set()
        self._damaged = 0
        self._tls: ssl.SSLContext | None = None

    # --- placement, which `NamespaceCluster` overrides --------------------------------------------

    def host(self, node_id: str) -> str:
        return "127.0.0.1"

    def prefix(self, node_id: str) -> list[str]:
        """Return the command prefix that runs a program on this tracker's host."""
        return []

    def dialled_addresses(self, node_id: str) -> dict[str, str]:
        """Return the addresses that this tracker dials instead of the other trackers' real Raft addresses."""
        return self.links.proxies_of(node_id)

    def directed_link(self, source: str, target: str) -> DirectedLink:
        return self.links.directed_link(source, target)

    # --- set-up and teardown ----------------------------------------------------------------------

    async def set_up(self) -> None:
        """Create the cluster, start all trackers, and wait until all of them vote."""
        self._prepare_clocks()
        ports = iter(free_ports(2 * len(self.node_ids)))
        http = {node_id: (self.host(node_id), next(ports)) for node_id in self.node_ids}
        raft = {node_id: (self.host(node_id), next(ports)) for node_id in self.node_ids}
        await self.links.start(http, raft)
        for node_id in self.node_ids:
            self.small_disks.mount(self.folder / node_id)
        settings = [
            {
                "node_id": node_id,
                # Advertise the proxy's address, so that no client can bypass the proxy.
                "http": f"127.0.0.1:{self.links.users[node_id].port}",
                "http_listen": "{}:{}".format(*http[node_id]),
                "raft": "{}:{}".format(*raft[node_id]),
            }
            for node_id in self.node_ids
        ]
        for config in create_trackers(self.folder, settings):
            self.nodes[config.node_id] = Tracker(config, program=PROGRAM, prefix=self.prefix(config.node_id))
        shutil.copy(self.nodes[self.node_ids[0]].config.folder.ca, self.ca)
        await asyncio.gather(*(self.start(node_id) for node_id in self.node_ids))
        for node in self.nodes.values():
            if not node.is_alive:
                raise RuntimeError(
                    f"{node.node_id} failed to start: {node.log.read_text(errors='replace')[-500:]}"
                )
        await self.until_all_vote()
        self._record_status()

    def _prepare_clocks(self) -> None:
        try:
            shim = wall_clock.build(self.folder)
        except wall_clock.Unavailable as reason:
            self._missing.append(str(reason))
            return
        for node_id in self.node_ids:
            self.clocks[node_id] = wall_clock.WallClock(shim, self.folder / f"{node_id}.clock")

    def _record_status(self) -> None:
        """Start recording the trackers' status. The requests bypass the proxies, which a fault may block."""
        for node_id, node in self.nodes.items():
            api = Api({node_id: self.direct_url(node_id)}, self.tls())
            self._tasks.add(asyncio.create_task(status_recorder.ask(self.recorder, api, node_id)))
            self._tasks.add(asyncio.create_task(status_recorder.follow(self.recorder, node.log, node_id)))

    async def tear_down(self) -> list[Exception]:
        """Stop everything, but leave the small disks mounted. Return the exceptions of the background tasks."""
        raised = await shutdown.end(self._tasks)
        for node in self.nodes.values():
            node.kill()
        await self.links.stop()
        for clock in self.clocks.values():
            clock.close()
        return raised

    @property
    def missing(self) -> list[str]:
        """The reasons why some faults are impossible on this machine."""
        return [reason for reason in (*self._missing, self.small_disks.missing) if reason]

    # --- trackers ---------------------------------------------------------------------------------------

    async def start(self, node_id: str, environment: Mapping[str, str] | None = None) -> None:
        """Start a tracker, and return once it accepts connections or has exited, for example at a kill point."""
        node = self.nodes[node_id]
        if node.is_alive:
            return
        dialled = self.dialled_addresses(node_id)
        variables = {
            **os.environ,
            "TRIMARAN_RIG_DIAL": ",".join(f"{other}={address}" for other, address in dialled.items()),
            **self._variables,
            **(self.clocks[node_id].environment if node_id in self.clocks else {}),
            **self.slow_disks[node_id].environment,
            **(environment or {}),
        }
        node.program = self.program
        node.start(variables)

        async def accepts_or_ended() -> bool:
            return not node.is_alive or await self._accepts(node)

        # Faults can delay a start. `set_up` does its own checks.
        with contextlib.suppress(TimeoutError):
            await until(accepts_or_ended, START_SECONDS)

    async def _accepts(self, node: Tracker) -> bool:
        listen = node.config.http_listen
        try:
            _, writer = await asyncio.wait_for(asyncio.open_connection(listen.host, listen.port), 1)
        except OSError, TimeoutError:
            return False
        writer.close()
        return True

    async def kill(self, node_id: str) -> bool:
        """Kill a tracker with SIGKILL, and return whether it was running."""
        return self.nodes[node_id].kill()

    def pause(self, node_id: str) -> bool:
        process = self.nodes[node_id].process
        return process is not None and process.pause()

    def resume(self, node_id: str) -> None:
        process = self.nodes[node_id].process
        if process is not None:
            process.resume()

    async def ends_within(self, node_id: str, seconds: float) -> bool:
        process = self.nodes[node_id].process
        return process is not None and await process.ends_within(seconds)

    async def dies_within(self, node_id: str, seconds: float) -> bool:
        """Return whether the tracker crashes at a kill point within `seconds`."""
        process = self.nodes[node_id].process
        return process is not None and await process.ends_within(seconds) and process.exit_code == 137

    async def restart_exited(self) -> list[Fault]:
        """Restart the trackers that exited unexpectedly between two faults, and record each exit as a violation."""
        found = []
        for node_id, node in self.nodes.items():
            if node.is_alive or node.process is None:
                continue
            now = self.recorder.now_ns()
            last = node.log.read_text(errors="replace").strip().rpartition("\n")[2][:300]
            violation = f"{node_id} exited unexpectedly with {node.process.exit_code}: {last}"
            fault = Fault(
                kind="unexpected exit",
                target=node_id,
                begin_ns=now,
                end_ns=now,
                had_effect=True,
                violation=violation,
            )
            self.recorder.add(fault)
            found.append(fault)
            await self.start(node_id)
        return found

    async def start_rejected(self, node_id: str) -> str:
        """Start a tracker that must reject its corrupt data. Return "" if it did, or else what it did instead."""
        await self.start(node_id)
        await self.ends_within(
            node_id, REJECTED_SECONDS_MAX
        )  # A tracker listens before it has read its disk.
        process = self.nodes[node_id].process
        assert process is not None
        output = process.output().strip()
        if process.is_alive:
            return f"it serves, and wrote {output[-300:]!r}"
        if process.exit_code == 1 and "must not start" in output:
            return ""
        return f"it exited with {process.exit_code}, and wrote {output[-300:]!r}"

    def heal(self) -> None:
        """Heal all links and disks, resume paused trackers, and reset the clocks."""
        self.links.heal()
        for node_id in self.node_ids:
            self.slow_disks[node_id].delay(0)
            self.resume(node_id)
        for clock in self.clocks.values():
            clock.step(0)

    # --- client access ----------------------------------------------------------------------------

    @property
    def urls(self) -> dict[str, str]:
        """The client-facing URL of each tracker, which leads through its proxy."""
        return {node_id: node.url for node_id, node in self.nodes.items()}

    def direct_url(self, node_id: str) -> str:
        """Return a tracker's URL that bypasses its proxy."""
        return f"https://{self.nodes[node_id].config.http_listen}"

    def direct_urls(self, *without: str) -> list[str]:
        return [self.direct_url(node_id) for node_id in self.node_ids if node_id not in without]

    def tls(self) -> ssl.SSLContext:
        if self._tls is None:
            self._tls = self.new_tls()
        return self._tls

    def new_tls(self) -> ssl.SSLContext:
        """Return a context for one client, which may add its certificate."""
        return ssl.create_default_context(cafile=str(self.ca))

    def api(self) -> Api:
        return Api(self.urls, self.new_tls())

    async def leader(self) -> str | None:
        return await status_recorder.leader(self.recorder)

    async def until_all_vote(self, seconds: float = START_SECONDS) -> None:
        """Wait until every tracker is a voting member of the cluster."""
        seen = ""

        async def all_vote() -> bool:
            nonlocal seen
            reply = await api.call(self.node_ids[0], "GET", "/v1/status", seconds=3)
            seen = f"{reply.end} {reply.status} {reply.code}"
            if reply.end != "ok" or not reply.body["quorum"]:
                return False
            roles = {node["id"]: node["role"] for node in reply.body["nodes"]}
            seen += f" {roles}"
            return set(roles) == set(self.node_ids) and set(roles.values()) <= {"leader", "follower"}

        api = self.api()
        try:
            await until(all_vote, seconds, "all trackers vote")
        except TimeoutError as error:
            raise TimeoutError(f"{error}; seen last: {seen}") from None
        finally:
            await api.close()

    # --- artifacts of a run -----------------------------------------------------------------------

    def save_logs(self, out: Path) -> None:
        """Copy the logs of trackers, of peers, and of the commands in their homes."""
        for log in paths_below(self.folder, "*.log"):
            if not log.name.startswith("journal-"):
                shutil.copy(log, out / "-".join(log.relative_to(self.folder).parts))

    def save_data_directories(self, out: Path) -> None:
        """Copy the trackers' data directories, and any corrupt journals that a tracker failed to reject."""
        for folder in [node.folder for node in self.nodes.values()] + list(self.folder.glob("damaged-*")):
            if folder.exists():
                shutil.copytree(folder, out / folder.name, dirs_exist_ok=True)

    def copy_damaged(self, node_id: str) -> Path:
        """Save a copy of a node's corrupted Raft directory, and return its path."""
        self._damaged += 1
        copy = self.folder / f"damaged-{node_id}-{self._damaged}"
        shutil.copytree(self.nodes[node_id].config.folder.raft, copy)
        return copy
