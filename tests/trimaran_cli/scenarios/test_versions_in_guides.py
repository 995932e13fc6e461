"""The guides' examples of history and tags work as they are written."""

from __future__ import annotations

import shlex
from collections.abc import Callable

import pytest

import trimaran
from testkit.cli_users import Person
from testkit.files import read, write
from testkit.hosts.guides import commands, renamed


def run(person: Person, script: str, replacements: dict[str, str] | None = None) -> None:
    for line in renamed(
        script, {"yesterday": "now", "2027-01-05": "now", **(replacements or {})}
    ).splitlines():
        person.answer(*shlex.split(line, comments=True)[1:])


def test_the_history_and_tags(ana: Person) -> None:
    ana.answer("group", "create", "crew")
    model, work = ana.home.parent / "model", ana.home.parent / "docs"
    with trimaran.connect(home=ana.home) as client:
        client.sync.add("crew/docs", write(work, {"brief.odt": "0"}))
        for number in "1234":
            client.share(write(model, {"config.json": number}), replace=True)
            write(work, {"brief.odt": number})
            if number in "12":
                client.sync.wait()
        client.sync.wait()
    run(ana, commands("versions", "Read the history"))
    downloading, _, restoring = commands("versions", "Restore").partition("\n")
    run(ana, downloading.replace("@3 ", "@3 -o old ") + "\n" + restoring)
    run(ana, commands("versions", "Restore", 1))
    ana.answer("sync", "wait")
    assert read(ana.home.parent / "old/model") == {"config.json": b"3"}
    assert read(work) == {"brief.odt": b"1"}
    ana.answer("get", "crew/model", "--replace")
    run(ana, commands("versions", "Tag a version"))
    assert [version["tags"] for version in ana.answer("tag", "crew/model")] == [{"v1.0": 5, "stable": 5}]


@pytest.mark.long
def test_a_job_tags_a_release_and_servers_follow(person: Callable[[str], Person], ana: Person) -> None:
    ana.answer("group", "create", "prod")
    ana.answer("replica", "add", "prod", str(ana.home.parent / "replica"))
    job, server, names = person("job"), person("server"), {"crew": "prod", "4": "1"}
    job.variables |= {"TRIMARAN_MACHINE": "job"}
    for device, options in ((job, ["--write"]), (server, [])):
        key = ana.answer("key", "create", "prod", "--name", device.home.parent.name, *options)["key"]
        device.variables |= {"TRIMARAN_KEY": key}
    run(server, commands("fleets", "Follow a tag").replace(" /srv/crew/", " "), names)
    for version in ("v1.1", "v1.2"):
        write(job.home.parent / "model", weights=version)
        run(job, commands("ci", "Tag a release"), names | {"v1.1": version})
        assert read(server.home.parent / "model") == {"weights": version.encode()}
    job.answer("stop")
    run(ana, commands("fleets", "Follow a tag", 1), names)
    assert read(server.home.parent / "model") == {"weights": b"v1.1"}
