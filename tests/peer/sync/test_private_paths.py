"""A change from the group cannot make a secret, ignored or excluded local entry publishable."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from peer.manifest import FileEntry, FolderEntry, LinkEntry, Manifest
from peer.patterns import SECRETS, Patterns
from peer.sync.receive.fetch import FileFetcher
from peer.sync.receive.merge import Merger
from testkit.case_insensitive import ignore_case
from testkit.files import arrives, paths_below, read, write
from testkit.peers.devices import Device, Devices, fast
from testkit.peers.fake_seeder import fake_seeder
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest

SHARE = "boats/project"
PRIVATE = dict.fromkeys((".netrc", ".aws/credentials", "config/prod.yml", "private/diary"), b"private")
EXCLUDE = ("/config/prod.yml", "private/", "__pycache__")
KEY = "-----BEGIN PRIVATE KEY-----\n" + "A" * 64


async def start_victim(devices: Devices, project: Path, **patterns: Any) -> Device:
    """Return a device that has published `project` from a two-way folder. `patterns` replace `EXCLUDE`."""
    vic = await devices.add("vic")
    await vic.sync.add(SHARE, write(project, readme=""), **(patterns or {"exclude": EXCLUDE}))
    await vic.until_sync(
        lambda report: report.sync_state in ("blocked", "partial", "needs-answer", "up-to-date")
    )
    return vic


async def receive(
    devices: Devices, project: Path, files: Sequence[str] = (), links: Sequence[LinkEntry] = ()
) -> None:
    """Have another member publish these empty files and links, and wait until an update has applied them."""
    paths = sorted(["readme", "zz-last", *files])
    manifest = Manifest.of("folder", [*[FileEntry(path, 0, blake3_digest(b"")) for path in paths], *links])
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("project", manifest)
        await until((project / "zz-last").exists, what="the version is applied")


async def published_paths(vic: Device, project: Path) -> set[str]:
    """Return the files of the share, once a new local file has been published."""
    write(project, later="1")
    return set(await eventually(lambda: vic.file_paths(SHARE), lambda paths: "later" in paths))


async def issues_of(vic: Device, code: str) -> set[str]:
    report = await vic.until_sync(
        lambda report: any(entry.code == code for entry in report.conflicts + report.ignored)
    )
    return {Path(entry.path).name for entry in report.conflicts + report.ignored if entry.code == code}


@pytest.mark.parametrize("is_other_case", [False, True])
async def test_a_private_entry_does_not_become_a_conflict_copy(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_other_case: bool
) -> None:
    project, taken = write(tmp_path / "project", PRIVATE), [".netrc", ".aws", "config", "private"]
    if is_other_case:
        ignore_case(monkeypatch, project)
        taken = [name.upper() for name in taken]
    vic = await start_victim(devices, project)
    await receive(devices, project, taken)
    assert read(project).items() >= PRIVATE.items()
    assert await issues_of(vic, "name-clash") == set(taken)
    assert await published_paths(vic, project) == {*taken, "readme", "zz-last", "later"}


async def test_an_entry_that_appears_during_the_download_is_not_moved(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project, stage = write(tmp_path / "project", {"config/.DS_Store": "icons"}), FileFetcher.fetch
    vic = await start_victim(devices, project)

    async def write_and_stage(*arguments: Any) -> set[bytes]:
        write(project, {"config/prod.yml": "private"})
        return await stage(*arguments)

    monkeypatch.setattr(FileFetcher, "fetch", write_and_stage)
    await receive(devices, project, ["config"])
    assert read(project)["config/prod.yml"] == b"private"
    assert await issues_of(vic, "name-clash") == {"config"}


async def test_a_directory_is_set_aside_if_its_entries_are_private_under_any_name(
    devices: Devices, tmp_path: Path
) -> None:
    leftovers = {".DS_Store": b"icons", "__pycache__/tool.pyc": b"code", ".env.local": b"private"}
    project = write(tmp_path / "project/tool", leftovers, main="").parent
    vic = await start_victim(devices, project)
    await receive(devices, project, ["tool"])
    await arrives(project / "tool", "")
    (conflict_copy,) = project.glob("tool.conflict-*")
    assert read(conflict_copy) == leftovers
    assert await published_paths(vic, project) == {"tool", "readme", "zz-last", "later"}


def links_in(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in paths_below(directory) if path.is_symlink()}


def link_entries(targets: Mapping[str, str]) -> list[LinkEntry]:
    return [LinkEntry(path, target) for path, target in targets.items()]


async def test_a_link_cannot_capture_later_writes_to_a_private_name(devices: Devices, tmp_path: Path) -> None:
    project = tmp_path / "project"
    vic = await start_victim(devices, project, exclude=["private/", "/build"])
    rejected = dict.fromkeys((".env.local", ".NETRC", "server.key", "client.PEM"), "readme")
    rejected["private"] = "docs"
    honest = {"current": "docs", "latest": "current", "bin/tool": "../readme"}
    await receive(devices, project, ["docs/index"], link_entries(rejected | honest))
    assert links_in(project) == honest.keys()
    assert await issues_of(vic, "unsafe-link") == rejected.keys()


@pytest.mark.parametrize(
    ("patterns", "links"),
    [
        ({"exclude": ["/services/*/prod.yml"]}, {"services/api": "../docs"}),
        ({"exclude": ["*.csv", "!/docs/*.csv"]}, {"data": "docs"}),
        ({"allow_secrets": ["docs/"]}, {"app": "docs"}),
        # The next version could turn this file into a directory, without changing the link.
        ({"exclude": ["/services/*/prod.yml"]}, {"services/api": "../readme"}),
        ({"allow_secrets": ["/.env"]}, {"docs/up": ".."}),
        ({"allow_secrets": ["*.kdbx"]}, {"app": "trap.kdbx"}),
        ({"exclude": ["**/config/prod.yml"]}, {"app/CONFIG": "../docs"}),
    ],
    ids=["wildcard", "negation", "allowed-secret", "link-to-file", "root", "allowed-name", "any-level"],
)
async def test_links_need_permission_if_patterns_depend_on_directories(
    devices: Devices, tmp_path: Path, patterns: dict[str, list[str]], links: dict[str, str]
) -> None:
    project = tmp_path / "project"
    await start_victim(devices, project, allow_unsafe=["/current"], **patterns)
    await receive(
        devices, project, ["docs/index"], link_entries(links | {"current": "docs", "unrelated": "zz-last"})
    )
    assert links_in(project) == {"current", "unrelated"}


async def test_a_link_cannot_capture_a_path_that_is_not_included(devices: Devices, tmp_path: Path) -> None:
    project = tmp_path / "project"
    await start_victim(devices, project, include=["/docs/", "readme", "zz-last"])
    links = link_entries({"docs/home": "index", "docs/link": "../notes", "notes": "docs"})
    await receive(devices, project, ["docs/index"], links)
    assert links_in(project) == {"docs/home"}


async def test_a_link_that_is_in_place_already_is_not_reported(devices: Devices, tmp_path: Path) -> None:
    ana, vic = await devices.add("ana"), await devices.add("vic")
    for owner in ("anas", "vics"):
        (write(tmp_path / owner, {"v2/readme": "hello"}) / "current").symlink_to("v2")
    await ana.share(write(tmp_path / "anas", more="1"), name="project")
    await vic.sync.add(SHARE, tmp_path / "vics", exclude=EXCLUDE)
    await arrives(tmp_path / "vics/more", "1")
    report = await vic.until_sync(lambda report: report.sync_state in ("blocked", "partial", "up-to-date"))
    assert report.conflicts == report.ignored == []


async def test_a_download_does_not_install_a_skipped_link(devices: Devices, tmp_path: Path) -> None:
    mal, vic, vics = await devices.add("mal"), await devices.add("vic"), tmp_path / "vics"
    source = write(tmp_path / "project", {"docs/index": "hello"})
    (source / "private").symlink_to("docs")
    await mal.share(source)
    await vic.sync.add(SHARE, vics / "project", exclude=["private/"])
    await vic.until_sync(lambda report: report.ignored)
    await vic.get(SHARE, vics, replace=True)
    assert links_in(vics) == set()
    report = await vic.until_sync(lambda report: report.ignored)
    assert [(Path(issue.path).name, issue.code) for issue in report.ignored] == [("private", "unsafe-link")]


async def test_the_web_ui_does_not_offer_a_link_to_an_excluded_path(devices: Devices, tmp_path: Path) -> None:
    vic = await devices.add("vic")
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish(
            "project", Manifest.of("folder", [FolderEntry("docs"), LinkEntry("door", "private")])
        )
        await vic.sync.add("boats", tmp_path / "vics", exclude=["private"])
        report = await vic.until_sync(lambda report: report.ignored)
    assert [(Path(issue.path).name, issue.code) for issue in report.ignored] == [("door", "unsafe-link")]


def test_a_link_gains_nothing_from_a_directory_with_the_name_of_a_template() -> None:
    secrets = Patterns(SECRETS)
    assert secrets.match(".env.example/.env.d", is_folder=True)
    assert not any(map(secrets.match, ("app/.env.example", "example.env", ".environment", "env.py")))
    assert all(
        map(secrets.match, (".env copy", ".env (1)", ".env-prod", ".env_backup", "app/production.env"))
    )


async def test_a_key_is_recognized_in_any_letter_case(devices: Devices, tmp_path: Path) -> None:
    project = write(tmp_path / "project", {"server.KEY": "bait"})
    (project / "server.KEY").chmod(0o644)
    vic = await start_victim(devices, project)
    write(project, {"server.KEY": KEY})
    await published_paths(vic, project)
    assert (await vic.until_asked("secrets", 1)).paths == [str(project / "server.KEY")]


@pytest.mark.parametrize("ignores_case", [False, True])
async def test_a_path_without_ascii_letters_is_held_under_another_letter_case(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ignores_case: bool
) -> None:
    # Few disks know that the uppercase form of this file's name is "SS".
    project = write(tmp_path / "project", {"Личное/ß": "diary"})
    if ignores_case:
        ignore_case(monkeypatch, project)
    vic = await start_victim(devices, project, exclude=["личное"])
    assert "Личное/ß" not in await published_paths(vic, project)


@pytest.mark.parametrize("ignores_case", [False, True])
async def test_another_spelling_cannot_capture_later_writes_to_a_private_path(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ignores_case: bool
) -> None:
    project = tmp_path / "project"
    if ignores_case:
        ignore_case(monkeypatch, project)
    vic = await start_victim(devices, project)
    await receive(devices, project, [".AWS/bait", "CONFIG/bait", "PRIVATE/bait"])
    # On a disk that ignores case, this is where writes to the lowercase paths end up.
    written = dict.fromkeys((".AWS/credentials", "CONFIG/prod.yml", "PRIVATE/diary"), "private")
    write(project, written)
    published = await published_paths(vic, project)
    assert not published & written.keys()


async def test_a_file_that_has_gained_a_key_since_the_scan_does_not_follow_a_move(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project, plan = write(tmp_path / "project", {"tls.pem": "certificate"}), Merger.plan
    vic = await start_victim(devices, project)
    await vic.stop()
    write(project, {"tls.pem": "renewed certificate"})

    def add_key_and_plan(*arguments: Any, **options: Any) -> Any:
        (project / "tls.pem").write_text(KEY)
        monkeypatch.setattr(Merger, "plan", plan)
        return plan(*arguments, **options)

    monkeypatch.setattr(Merger, "plan", add_key_and_plan)
    mal = await devices.add("mal")
    mals = write(tmp_path / "mals/project", {"tls.txt": "certificate", "readme": ""})
    await mal.share(mals, replace=True, force=True)
    await vic.start(timings=fast(unavailable_seconds=30))  # It must not skip the head.
    await until((project / "tls.txt").exists)
    assert (project / "tls.txt").read_text() == "certificate"
