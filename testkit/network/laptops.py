"""A team without a server: real daemons and trackers on laptops that move between homes and cafes, and close their lids.

Every home has a UPnP router without hairpin NAT, and gives its laptop the same local address. A cafe admits no
connections, and allows no hole punching.
"""

from __future__ import annotations

import itertools
import os
import shutil
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import orjson

from testkit.cli_users import Person
from testkit.network.internet import Internet
from testkit.network.remote_team import person_on
from testkit.network.routers import run_on
from testkit.network_namespaces import Host
from testkit.processes import Process, wait_until
from trimaran.home import lock_holder, tracker_folder

WAIT_SECONDS: Final = 300  # This only guards against a hang.
STATUS_SECONDS: Final = 45  # The leader notices a missing node after 10 seconds.
LAST_OCTET_AT_HOME: Final = 2


@dataclass(eq=False)
class Laptop:
    """A person's laptop. `home_router` may be shared, as in an office."""

    name: str
    person: Person
    home_router: Host
    router: Host
    last_octet_at_home: int | None
    is_on: bool = True
    is_restored: bool = False  # Whether its tracker's data was replaced, and has not been seen to catch up.

    @property
    def folder(self) -> Path:
        """The synced folder."""
        return self.person.home.with_suffix(".work")

    @property
    def is_at_home(self) -> bool:
        return self.router.name == self.home_router.name

    @property
    def backup(self) -> Path:
        """An earlier state of its tracker's data."""
        return self.person.home.with_suffix(".backup")

    def answer(self, *words: str) -> Any:
        return self.person.answer(*words)

    def tracker_status(self) -> Any:
        """Return what this laptop's tracker tells an unauthenticated client, or None if it does not answer."""
        text = run_on(self.person.host, "curl -skm 5 https://127.0.0.1:7000/v1/status || true")
        return orjson.loads(text) if text else None

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the daemon and the tracker."""
        for folder in (self.person.home, tracker_folder(self.person.home)):
            if (holder := lock_holder(folder)) is not None:
                with suppress(ProcessLookupError):
                    os.kill(holder.pid, number)


class LaptopTeam:
    """Creates laptops and changes their networks. The first laptop owns the group `crew`.

    With `has_dht`, all laptops can reach a private DHT, whose packets are in the output of `dht_nodes`.
    """

    def __init__(self, internet: Internet, *, has_dht: bool = False, python: Path | None = None) -> None:
        self.internet = internet
        self.laptops: list[Laptop] = []
        self.python = python  # As in `Person`, for the laptops that are created from now on.
        self.dht_nodes: Process | None = None
        self._dht_names: Mapping[str, Sequence[str]] = {}
        if has_dht:
            self._dht_names, self.dht_nodes = internet.dht()
        self._rounds = itertools.count()

    def new_laptop(self, name: str, router: Host | None = None) -> Laptop:
        """Create a laptop on which nothing runs yet, behind a router or in a home of its own."""
        last_octet = None if router else LAST_OCTET_AT_HOME
        router = router or self.internet.upnp_router()
        host = self.internet.host(router, last_octet)
        if self._dht_names:
            host = self.internet.set_hosts(host, self._dht_names)
        laptop = Laptop(name, person_on(self.internet, name, host, self.python), router, router, last_octet)
        self.internet.callback(laptop.send_signal, signal.SIGKILL)  # A suspended tracker would not exit.
        self.laptops.append(laptop)
        return laptop

    def add(self, name: str, router: Host | None = None, *, maps_port: bool = True) -> Laptop:
        """Add a member who syncs `crew/work`. The first one runs the tracker."""
        laptop = self.new_laptop(name, router)
        founder = self.laptops[0]
        if laptop is founder:
            laptop.answer("start", "--name", name, *(["--map-port"] if maps_port else []))
            laptop.answer("group", "create", "crew")
            laptop.folder.mkdir()
            (laptop.folder / "first").write_text("first")
        else:
            laptop.answer("join", founder.answer("invite", "create", "crew")["link"], "--name", name)
            if maps_port:
                laptop.answer("config", "map_port", "true")
        laptop.answer("sync", "add", "crew/work", str(laptop.folder), "--yes")
        wait_until((laptop.folder / "first").exists, WAIT_SECONDS, f"{name} has the folder")
        return laptop

    def add_trackers(self, *laptops: Laptop) -> None:
        """Let each laptop offer a tracker, approve them all, and wait until they have joined."""
        for laptop in laptops:
            laptop.answer("cluster", "offer", "crew")
            self.laptops[0].answer("cluster", "approve", "crew", f"{laptop.name}/{laptop.name}", "--yes")
        for laptop in laptops:
            offer = laptop.person.home / "tracker-offer"
            wait_until(lambda offer=offer: not offer.exists(), WAIT_SECONDS, f"{laptop.name} has joined")  # type: ignore[misc]
            assert laptop.tracker_status() is not None, laptop.answer("status")

    def three_homes(self) -> tuple[Laptop, Laptop, Laptop]:
        """Return Ana, Ben and Cho, who each run a tracker at home, and allow connections from other networks."""
        ana, ben, cho = map(self.add, ("ana", "ben", "cho"))
        self.add_trackers(ben, cho)
        return ana, ben, cho

    def leader(self) -> Laptop:
        """Wait until a laptop that is on leads, and return it."""
        leaders: list[Laptop] = []

        def has_leader() -> bool:
            for laptop in self.laptops:
                status = laptop.tracker_status() if laptop.is_on else None
                if status and status["quorum"] and status["leader"] == status["node"]:
                    leaders.append(laptop)
            return bool(leaders)

        wait_until(has_leader, WAIT_SECONDS, "a leader")
        return leaders[0]

    # --- what happens to a laptop ---------------------------------------------------------------

    def go_to(self, laptop: Laptop, router: Host, last_octet: int | None = None) -> None:
        laptop.person.host, laptop.router = self.internet.move(laptop.person.host, router, last_octet), router
        if not laptop.is_on:
            self._unplug(laptop)

    def go_to_cafe(self, laptop: Laptop) -> None:
        self.go_to(laptop, self.internet.router(subnet="10.5.0", is_symmetric=True))

    def go_home(self, laptop: Laptop) -> None:
        self.go_to(laptop, laptop.home_router, laptop.last_octet_at_home)

    def change_public_address(self, laptop: Laptop) -> None:
        laptop.home_router = self.internet.renumber(laptop.home_router, self.internet.backbone)
        # With a cached MAC address, packets for the old address would still reach the router's port mappings.
        for other in self.laptops:
            run_on(other.router, "ip neighbour flush dev eth0")

    def close_lid(self, laptop: Laptop) -> None:
        """Suspend the laptop. The other side of its connections notices nothing."""
        laptop.is_on = False
        self._unplug(laptop)
        laptop.send_signal(signal.SIGSTOP)

    def open_lid(self, laptop: Laptop) -> None:
        laptop.is_on = True
        run_on(laptop.router, f"ip link set {laptop.person.host.name} master lan")
        laptop.send_signal(signal.SIGCONT)

    @contextmanager
    def _replacing_tracker(self, laptop: Laptop) -> Iterator[Path]:
        laptop.answer("stop")
        yield tracker_folder(laptop.person.home)
        laptop.is_restored = True
        laptop.answer("start")

    def continue_with_copy(self, laptop: Laptop) -> None:
        """Replace the tracker's data with a copy, as in a move to a new laptop. The original becomes the backup."""
        with self._replacing_tracker(laptop) as folder:
            shutil.rmtree(laptop.backup, ignore_errors=True)
            shutil.copytree(folder.rename(laptop.backup), folder)

    def go_back(self, laptop: Laptop, *, to_original: bool) -> None:
        """Return to the backup: to the original files, as if the old laptop were used again, or to a copy of them."""
        with self._replacing_tracker(laptop) as folder:
            shutil.rmtree(folder)
            if to_original:
                laptop.backup.rename(folder)
            else:
                shutil.copytree(laptop.backup, folder)

    def _unplug(self, laptop: Laptop) -> None:
        run_on(laptop.router, f"ip link set {laptop.person.host.name} nomaster")

    # --- checks ---------------------------------------------------------------------------------

    def check_status(self, observer: Laptop) -> None:
        """Wait until the status calls only trackers ready that run, and have what the observer's has applied."""
        revision = observer.tracker_status()["revision"]

        def is_true() -> bool:
            ready = {node["id"] for node in observer.answer("cluster", "status")["nodes"] if node["ready"]}
            running = filter(None, (laptop.tracker_status() for laptop in self.laptops if laptop.is_on))
            return ready <= {status["node"] for status in running if status["revision"] >= revision}

        wait_until(is_true, STATUS_SECONDS, f"{observer.name}'s status calls only working trackers ready")

    def check_sync(self, *laptops: Laptop) -> float:
        """Save a new file on each laptop, and wait until each has all of them. Return the seconds that this took."""
        number = next(self._rounds)
        names = [f"{number}-{laptop.name}" for laptop in laptops]
        for laptop, name in zip(laptops, names, strict=True):
            (laptop.folder / name).write_bytes(os.urandom(20_000))
        paths = [laptop.folder / name for laptop in laptops for name in names]
        return wait_until(lambda: all(map(Path.exists, paths)), WAIT_SECONDS, f"the exchange of {names}")
