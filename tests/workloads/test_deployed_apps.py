"""Builds and packages that are published to mirrors."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest
from deployment import Deployment, Device, read_text, wait_for_text, write_files

from testkit.processes import wait_until

pytestmark = pytest.mark.long


def test_python_loads_a_new_build_with_the_same_size_and_mtime(deployment: Deployment) -> None:
    ana, server = deployment.owner, deployment.add_member("server")
    limits = server.folder / "limits"

    def publish_build(limit: int) -> None:
        app = write_files(ana.folder / "app", {"conf.py": f"LIMIT = {limit}\n"})
        os.utime(app / "conf.py", (315_532_800, 315_532_800))  # Reproducible builds use one fixed time.
        ana.share(app)

    publish_build(10)
    # With -E, Python ignores the variables that would turn off or move its bytecode cache.
    hook = (
        f"""cd "$TRIMARAN_EVENT_PATH"; {sys.executable} -E -c 'import conf; print(conf.LIMIT)' >> {limits}"""
    )
    server.sync(mirror=True, exclude="__pycache__/", hook=hook)
    wait_for_text(limits, "10")
    publish_build(99)
    assert ana.try_rollout("app") is None

    assert read_text(limits).split()[-1] == "99", "the hook has loaded the new build"


def test_mirror_keeps_the_output_of_its_hook(deployment: Deployment) -> None:
    ana, server = deployment.owner, deployment.add_member("server")
    ana.share(write_files(ana.folder / "app", {"main.js": "1"}))
    hook = 'cd "$TRIMARAN_EVENT_PATH"; mkdir -p node_modules/dep; echo built > node_modules/dep/index.js'
    output = server.synced / "app/node_modules/dep/index.js"
    server.sync(mirror=True, hook=hook)
    wait_for_text(output, "built")
    assert ana.try_rollout("app") is None

    # A restart makes the mirror look for local changes without waiting for its next periodic scan.
    server.stop()
    server.start()
    deployment.wait_until_synced(server)

    assert output.exists(), "the output is still there"


def mirror_an_app(deployment: Deployment) -> tuple[Path, Device]:
    """Return the source folder of an app and a device that mirrors it. The source then gains an unsafe path."""
    ana, server = deployment.owner, deployment.add_member("server")
    app = write_files(ana.folder / "app", {"main.js": "1", "node_modules/dep/index.js": "1"})
    ana.share(app)
    server.sync(mirror=True)
    deployment.wait_until_synced(server)
    return write_files(app, {"main.js": "2", "node_modules/dep/.vscode/settings.json": "{}"}), server


def test_version_with_an_unsafe_path_arrives_or_its_publisher_is_warned(deployment: Deployment) -> None:
    app, server = mirror_an_app(deployment)

    is_warned = ".vscode" in str(deployment.owner.share(app))
    deployment.wait_until_synced(server)

    assert is_warned or read_text(server.synced / "app/main.js") == "2", "it arrives, or share names the path"


def test_version_that_drops_an_unsafe_path_arrives(deployment: Deployment) -> None:
    app, server = mirror_an_app(deployment)
    deployment.owner.share(app)
    deployment.wait_until_synced(server)
    server.get("app", server.synced)
    assert (server.synced / "app/node_modules/dep/.vscode").is_dir()

    shutil.rmtree(app / "node_modules/dep/.vscode")
    deployment.owner.share(write_files(app, {"main.js": "3"}))

    wait_until(lambda: read_text(server.synced / "app/main.js") == "3", 20, "version 3 arrives")


def test_directory_that_ends_in_a_tilde_is_shared_or_named(deployment: Deployment) -> None:
    """Unity packages must have such directories."""
    ana = deployment.owner

    result = ana.share(write_files(ana.folder / "pkg", {"package.json": "{}", "Samples~/Demo/1.cs": "1"}))

    assert ana.has_file("pkg/package.json")
    assert ana.has_file("pkg/Samples~/Demo/1.cs") or "Samples~" in str(result), "it is shared or named"


def test_watcher_publishes_or_names_a_new_directory_that_ends_in_a_tilde(deployment: Deployment) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    package = write_files(ana.folder / "pkg", {"package.json": "first"})
    ana.watch(package)
    ben.sync()

    write_files(package, {"Documentation~/index.md": "manual", "package.json": "second"})
    wait_for_text(ben.synced / "pkg/package.json", "second")

    is_shared = ana.has_file("pkg/Documentation~/index.md")
    assert is_shared or "Documentation~" in str(ana.status()), "it is shared or named"
