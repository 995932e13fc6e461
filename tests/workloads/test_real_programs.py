"""Synced folders that real programs write to: an editor, a training loop, npm and a build hook."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from deployment import TIMEOUT_SECONDS, Deployment, Device, read_text, wait_for_text, write_files

from testkit.peers.manifests import Content, read_content
from testkit.processes import wait_until

needs_npm = pytest.mark.skipif(shutil.which("npm") is None, reason="optional: needs npm")


def run(folder: Path, *command: str) -> str:
    return subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True).stdout


def npm(folder: Path, *arguments: str) -> str:
    cache = folder.parent / "npm-cache"
    return run(folder, "npm", "--offline", "--no-audit", "--no-fund", f"--cache={cache}", *arguments)


def append_line(path: Path, line: str) -> None:
    """Save like an editor: sed writes a temporary file, keeps the old file as `NAME~`, and renames the new one."""
    run(path.parent, "sed", "-i~", "-e", f"$a\\\n{line}", path.name)


def synced_content(folder: Path) -> Content | None:
    """Return the content of a folder without editor backups, or None if it changed while it was being read."""
    try:
        return {path: data for path, data in read_content(folder).items() if not path.endswith("~")}
    except FileNotFoundError:
        return None


def wait_until_equal(folders: dict[Device, Path]) -> Content:
    """Wait until the devices are up to date and their folders are equal, and return the content."""

    def is_equal() -> bool:
        first, *others = map(synced_content, folders.values())
        return first is not None and all(other == first for other in others)

    wait_until(
        lambda: is_equal() and all(device.is_up_to_date() for device in folders) and is_equal(),
        TIMEOUT_SECONDS,
        "equal folders",
    )
    content = synced_content(next(iter(folders.values())))
    assert content is not None
    return content


@pytest.mark.long
def test_three_devices_edit_one_project(deployment: Deployment) -> None:
    devices = [deployment.owner, deployment.add_member("ben"), deployment.add_member("cho")]
    chapters = {f"chapters/{number}.txt": "draft\n" for number in range(3)}
    write_files(deployment.owner.folder / "book", {"title.txt": "Title\n", **chapters})
    folders = {device: device.sync_two_way("book") for device in devices}
    first, second, third = folders.values()
    wait_until_equal(folders)

    def write_chapter(number: int) -> None:
        # Each author waits for a colleague to receive a line, so that saves overlap with publishes and downloads.
        own, colleague = list(folders.values())[number], list(folders.values())[number - 1]
        for line in ("one", "two", "three"):
            append_line(own / f"chapters/{number}.txt", line)
            wait_for_text(colleague / f"chapters/{number}.txt", line)

    with ThreadPoolExecutor(3) as executor:
        list(executor.map(write_chapter, range(3)))
    expected = {"title.txt": b"Title\n", **dict.fromkeys(chapters, b"draft\none\ntwo\nthree\n")}
    assert wait_until_equal(folders) == expected

    # While one device is off, its user edits a file that the others change, in a directory that they rename.
    devices[2].stop()
    append_line(first / "title.txt", "by Ana")
    (second / "chapters").rename(second / "parts")
    wait_for_text(second / "title.txt", "by Ana")
    wait_for_text(first / "parts/2.txt", "three")
    append_line(third / "title.txt", "by Cho")
    append_line(third / "chapters/2.txt", "four")
    devices[2].start()

    content = dict(wait_until_equal(folders))
    (conflict_copy,) = first.glob("title.conflict-*.txt")
    assert (content.pop("title.txt"), content.pop(conflict_copy.name)) == (
        b"Title\nby Ana\n",
        b"Title\nby Cho\n",
    )
    assert content["parts/2.txt"] == b"draft\none\ntwo\nthree\nfour\n"
    assert sorted(content) == ["parts/0.txt", "parts/1.txt", "parts/2.txt"]


@pytest.mark.long
def test_training_loop_rotates_checkpoints_and_rewrites_its_progress(deployment: Deployment) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    write_files(ana.folder / "run", {"config.json": "{}"})
    folders = {device: device.sync_two_way("run") for device in (ana, ben)}
    received: set[str] = set()

    script = Path(__file__).with_name("training_loop.py")
    with subprocess.Popen([sys.executable, str(script), str(folders[ana]), "5"]) as training:

        def has_ended() -> bool:
            received.update(path.parent.name for path in folders[ben].glob("checkpoint-*/model.safetensors"))
            return training.poll() is not None

        wait_until(has_ended, TIMEOUT_SECONDS, "the end of the training run")

    assert training.returncode == 0
    assert len(received) >= 2, "the busy progress file must not block the checkpoints"
    assert sorted(wait_until_equal(folders)) == [
        "checkpoint-125/model.safetensors",
        "checkpoint-125/trainer_state.json",
        "config.json",
        "progress.json",
    ]


def pack_dependency(folder: Path, version: str, files: dict[str, str | bytes]) -> Path:
    """Build the tarball of a package whose command `greet` prints its version."""
    package = {"name": "greeter", "version": version, "bin": {"greet": "cli.js"}}
    script = f"#!/usr/bin/env node\nconsole.log('greeter {version}')\n"
    source = write_files(folder / version, {"package.json": json.dumps(package), "cli.js": script, **files})
    return source / npm(source, "pack").split()[-1]


@pytest.mark.long
@needs_npm
def test_npm_project_with_node_modules(deployment: Deployment, tmp_path: Path) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    modules: dict[str, str | bytes] = {f"lib/{number}.js": f"exports.n = {number}" for number in range(200)}
    app = write_files(ana.folder / "app", {"package.json": json.dumps({"scripts": {"start": "greet"}})})
    npm(app, "install", str(pack_dependency(tmp_path, "1.0.0", modules)))
    folders = {ana: ana.sync_two_way("app"), ben: ben.sync_two_way("app")}
    assert wait_until_equal(folders)["node_modules/.bin/greet"] == "../greeter/cli.js"
    assert "greeter 1.0.0" in npm(folders[ben], "start")

    # The upgrade goes the other way, and brings an unsafe path, which must not block the other files.
    npm(
        folders[ben],
        "install",
        str(pack_dependency(tmp_path, "2.0.0", {**modules, ".vscode/tasks.json": "{}"})),
    )
    wait_for_text(app / "node_modules/greeter/cli.js", "2.0.0")
    wait_for_text(app / "package-lock.json", "2.0.0")
    assert "greeter 2.0.0" in npm(app, "start")
    assert not (app / "node_modules/greeter/.vscode").exists()

    ana.sync_two_way("app", "--allow-unsafe", "node_modules/**/.vscode")
    content = wait_until_equal(folders)
    assert "node_modules/greeter/.vscode/tasks.json" in content
    assert not [path for path in content if ".conflict-" in path]


@pytest.mark.long
def test_mirror_whose_hook_builds_into_its_directory(deployment: Deployment) -> None:
    ana, server = deployment.owner, deployment.add_member("server")
    source = write_files(ana.folder / "app", {"main.py": "print('first')"})
    app, runs = server.synced / "app", server.folder / "runs"
    build = f"mkdir -p dist && {sys.executable} -m zipfile -c dist/app.zip main.py"
    start = f"PYTHONPATH=dist/app.zip {sys.executable} -P -m main >> {runs}"
    ana.share(source)
    server.sync(mirror=True, hook=f'cd "$TRIMARAN_EVENT_PATH" && {build} && {start}')
    assert ana.try_rollout("app") is None

    ana.share(write_files(source, {"main.py": "print('second')"}))
    wait_for_text(runs, "second")
    assert ana.try_rollout("app") is None
    write_files(app, {"stray.txt": "left by a person"})
    wait_until(lambda: not (app / "stray.txt").exists(), TIMEOUT_SECONDS, "the removal of the stray file")

    assert sorted(read_content(app)) == ["dist/app.zip", "main.py"]
    assert read_text(runs).split() == ["first", "second"]
