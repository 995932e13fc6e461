"""A team whose members are in different kinds of networks, with real daemons and a public tracker on port 443."""

from __future__ import annotations

import filecmp
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomlkit

from testkit.cli_users import Person, first_json_output
from testkit.files import random_file
from testkit.network.internet import Internet, drop, ipv6_address
from testkit.network_namespaces import Host
from testkit.processes import NO_DISCOVERY, Process, kill_daemon


def person_on(internet: Internet, name: str, host: Host, python: Path | None = None) -> Person:
    """Return a user with a new home. Discovery is allowed, because its packets cannot leave the namespaces."""
    person = Person(
        internet.folder / name,
        host,
        {"TRIMARAN_MACHINE": name, **dict.fromkeys(NO_DISCOVERY, "true")},
        python,
    )
    internet.callback(kill_daemon, person.home)
    return person


def share_random_file(sharer: Person, name: str, size_bytes: int) -> Path:
    file = random_file(sharer.home.with_name(name), size_bytes)
    sharer.answer("share", str(file), "--group", "crew")
    return file


def download(downloader: Person, file: Path) -> Any:
    """Get a shared file, check its content, and return the command's result."""
    folder = downloader.home.with_suffix(".files")
    result = downloader.answer("get", f"crew/{file.name}", "-o", str(folder))
    assert filecmp.cmp(file, folder / file.name, shallow=False)
    return result


def transfer(sharer: Person, downloader: Person, size_bytes: int = 4 << 20) -> Any:
    name = f"{sharer.home.name}-to-{downloader.home.name}"
    return download(downloader, share_random_file(sharer, name, size_bytes))


class RemoteTeam:
    """The first member owns the group `crew`. Members use the address `entry`, if the tracker's own is private.

    `service` has settings for the table of that name in `node.toml`.
    """

    def __init__(
        self,
        internet: Internet,
        tracker_host: Host | None = None,
        entry: str = "",
        service: Mapping[str, int] | None = None,
    ) -> None:
        self.internet = internet
        self._service = service
        self.server = person_on(internet, "n1", tracker_host or internet.host())
        self.tracker = self._run_node(
            self.server, "--node-id", "n1", "--raft", f"{self.server.host.address}:7100"
        )
        self._entry = entry or self.server.host.address
        self._owner: Person | None = None

    def add_tracker(self, node_id: str, host: Host) -> None:
        invite = self.internet.folder / f"{node_id}.invite"
        words = (
            "invite",
            "create",
            "--tracker",
            "--node-id",
            node_id,
            "--raft",
            f"{host.address}:7100",
            "--quiet",
        )
        invite.write_text(self.server.run(*words).stdout)
        self._run_node(person_on(self.internet, node_id, host), "--join", str(invite))

    def add(self, name: str, network: str) -> Person:
        """Add a member in a new network, of a kind that docs/reference/network.md names."""
        host, variables = self._host_in(network)
        return self.add_on(name, host, variables=variables)

    def add_on(
        self, name: str, host: Host, *, entry: str = "", variables: Mapping[str, str] | None = None
    ) -> Person:
        """Add a member on a host. `entry` is the tracker's HOST:PORT for that member, if not the usual one."""
        person = person_on(self.internet, name, host)
        person.variables |= variables or {}
        if not entry:
            entry = f"[{ipv6_address(self.server.host)}]:443" if ":" in host.address else f"{self._entry}:443"
        if self._owner is not None:
            link = self._owner.answer("invite", "create", "crew")["link"]
            person.answer("join", link, "--name", name, "--trackers", entry)
            return person
        person.variables["TRIMARAN_PASSWORD"] = "long enough"
        invite = self.server.answer("invite", "create", "--account")["link"]
        person.answer(
            "register",
            name,
            "--invite",
            invite,
            "--trackers",
            entry,
            "--ca",
            f"{self.server.home}.data/ca.pem",
        )
        person.answer("start")
        person.answer("group", "create", "crew")
        self._owner = person
        return person

    def _run_node(self, server: Person, *options: str) -> Process:
        data = "--data-dir", f"{server.home}.data"
        server.answer(
            "tracker",
            "init",
            *options,
            "--http",
            f"{server.host.address}:443",
            "--http-listen",
            "[::]:443",
            *data,
        )
        if self._service:
            with Path(data[1], "node.toml").open("a") as settings:
                tomlkit.dump({"service": dict(self._service)}, settings)
        process = server.start("tracker", "run", *data)
        self.internet.callback(process.kill)
        first_json_output(process)
        return process

    def _host_in(self, network: str) -> tuple[Host, dict[str, str]]:
        """Return a host in a new network, and the environment variables that its programs need."""
        internet, variables = self.internet, {}
        match network:
            case "public":
                host = internet.host()
            case "dropping NAT":
                host = internet.host(internet.router())
            case "resetting NAT":
                host = internet.host(internet.router(resets=True))
            case "symmetric NAT":
                host = internet.host(internet.router(is_symmetric=True))
            case "carrier-grade NAT":
                host = internet.host(internet.router(internet.router(subnet="100.64.0")))
            case "IPv6 firewall":
                host = internet.ipv6_only_host()
            case "port 443 only":
                host = internet.host(router := internet.router())
                drop(router, "iifname lan tcp dport != 443 ct state new")
            case "proxy":
                host = internet.host(router := internet.router())
                variables["HTTPS_PROXY"] = internet.start_proxy(router)
            case _:
                raise ValueError(f"unknown network: {network}")
        return host, variables
