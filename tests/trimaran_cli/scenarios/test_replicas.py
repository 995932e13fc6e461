"""Following the hints of `status` makes a group redundant, and the group then survives the loss of a device."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import wait_until
from trimaran.errors import Exit
from trimaran.home import has_tracker


def redundancy(person: Person) -> str:
    """Return whether sync continues without a device, and why not."""
    return "{answer} {reason} {next_step}".format(
        **person.answer("status")["redundancy"][0]["availability"]
    ).strip()


def follow_hint(person: Person, sentence: str) -> None:
    done = person.run(*shlex.split(sentence.rpartition(": trimaran ")[2]))
    assert done.returncode == 0, done.stderr


@pytest.mark.long
@pytest.mark.slow
def test_three_devices_tolerate_the_loss_of_any_one(person: Callable[[str], Person], tmp_path: Path) -> None:
    ana, ben, cho, dan = people = [person(name) for name in ("ana", "ben", "cho", "dan")]
    for user, name, port in zip(people, ("ana", "ben", "cho", "cho"), free_ports(4), strict=True):
        user.variables = {"TRIMARAN_MACHINE": f"{name}s", "HOME": str(tmp_path / name)}
        user.home.mkdir()
        (user.home / "config.toml").write_text(
            f'listen = "0.0.0.0:{port}"\nbase_port = {free_base_port(1)}\n'
        )
    film = tmp_path / "film.mkv"
    film.write_bytes(content := os.urandom(1 << 20))
    ana.answer("start", "--name", "ana")
    assert ana.rejection("share", str(film), "-g", "crew", "--wait")[0] == 5
    ana.answer("share", str(film), "-g", "crew")
    assert "the last copy of film.mkv" in ana.on_terminal("unshare", "crew/film.mkv", typed="n\n")
    assert "the last copy of film.mkv" in ana.on_terminal("group", "leave", "crew", typed="n\n")
    device = ana.answer("device", "list")[0]["peer_id"]
    assert "the last copy of film.mkv" in ana.on_terminal("device", "remove", device, typed="n\n")

    link = ana.answer("invite", "create", "crew")["link"]
    assert "trimaran replica add crew" in ben.run("join", link, "--name", "ben").stderr
    assert ana.rejection("cluster", "approve", "crew", "ben/bens")[0] == Exit.NOT_FOUND
    follow_hint(ben, redundancy(ana))  # Ben's device offers to run a tracker.
    assert ben.rejection("cluster", "approve", "crew", "ben/bens")[0] == Exit.DENIED
    assert ana.rejection("cluster", "approve", "crew", "bens")[0] == Exit.USAGE
    assert not has_tracker(ben.home)
    follow_hint(ana, redundancy(ana))  # Ana approves it.
    wait_until(lambda: "team has 2" in redundancy(ana), 60, "Ben's tracker")
    assert ben.answer("replica", "list") == []
    ben.answer("replica", "add", "crew")
    follow_hint(ana, re.findall("An admin can approve it: .*", ana.run("status").stdout)[0])
    # Cho's device is a fresh server. One invite and one confirmation are enough.
    said = cho.on_terminal("join", ana.answer("invite", "create", "--tracker")["link"], typed="y\n")
    assert "logged in as ana" in said and "crew-replica: " in said and "approval" not in said
    assert "You can switch this device off." in ana.run("share", str(film), "--wait").stdout
    wait_until(lambda: redundancy(ana) == "yes", 60, "three trackers")

    ana.answer("stop")
    shutil.rmtree(ana.home)
    film.unlink()
    wait_until(lambda: "3 (2 online)" in ben.run("ls").stdout, 60, "both replicas are online")
    assert "ana/anas (offline since" in ben.run("ls", "--peers", "crew/film.mkv").stdout
    assert (
        Path(ben.answer("get", "crew/film.mkv", "-o", str(tmp_path / "got"))["path"]).read_bytes() == content
    )

    # Ben's tracker has no operator certificate yet. Dan's home is on Cho's device.
    wait_until(
        lambda: "tracker on ana's anas cannot be reached" in redundancy(ben), 60, "the lost tracker is named"
    )
    assert ben.rejection("device", "lost", "bens")[0] == Exit.CONFLICT
    old_ca = (ben.home / "tracker/ca/ca.key").read_bytes()
    lost = ben.answer("device", "lost", "ana/anas")
    assert (lost["node_ids"], lost["is_ca_rotated"]) == (["home-1"], True)
    assert (
        old_ca
        != (ben.home / "tracker/ca/ca.key").read_bytes()
        == (cho.home / "tracker/ca/ca.key").read_bytes()
    )
    wait_until(lambda: "team has 2" in redundancy(ben), 60, "two trackers")
    assert dan.answer("join", ben.answer("invite", "create", "--tracker")["link"], "--name", "dan")[
        "admitted"
    ]
    assert dan.answer("status")["user"] == "dan"
    together = re.compile(r"trackers home-\w+, home-\w+ run on the same device \(\w+'s chos\)")
    wait_until(lambda: together.search(redundancy(ben)), 60, "two trackers on one device")

    cho.answer("rm", "crew/film.mkv")
    assert "ben/bens" in cho.run("ls", "--deleted").stdout
    cho.answer("replica", "remove", "crew", "bens")
    assert "the last copy of 1 removed file" in cho.on_terminal("replica", "remove", "crew", typed="n\n")
    assert "Restored" in cho.run("restore", "crew/film.mkv").stdout
