"""Watched folders that a long-running program, such as a training run, keeps writing to."""

from __future__ import annotations

import itertools
import os
import shutil
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from deployment import TIMEOUT_SECONDS, Deployment, read_text, wait_for_text, write_files

from testkit.files import paths_below
from testkit.processes import wait_until

pytestmark = pytest.mark.long


@contextmanager
def rewriting(path: Path) -> Iterator[None]:
    """Give a file new content at once, and then every second until the block ends."""
    stopped = threading.Event()

    def rewrite() -> None:
        for count in itertools.count(2):
            if stopped.wait(1):
                return
            path.write_text(f"write {count}\n")

    path.write_text("write 1\n")
    writer = threading.Thread(target=rewrite)
    writer.start()
    try:
        yield
    finally:
        stopped.set()
        writer.join()


def contains_content(folder: Path, content: bytes) -> bool:
    """Return whether any file below a folder has this content, whatever its name."""
    for path in paths_below(folder):
        with suppress(FileNotFoundError):  # The daemon renames files meanwhile.
            if path.is_file() and path.stat().st_size == len(content) and path.read_bytes() == content:
                return True
    return False


def test_hook_never_runs_on_a_half_saved_model(deployment: Deployment) -> None:
    ana, server = deployment.owner, deployment.add_member("server")
    model = write_files(ana.folder / "model", {"shard-1": "step 100\n", "shard-2": "step 100\n"})
    loaded = server.folder / "loaded"
    ana.watch(model)
    server.sync(mirror=True, hook=f'echo $(cat "$TRIMARAN_EVENT_PATH"/shard-[12]) >> {loaded}')
    wait_for_text(loaded, "step 100 step 100")

    # The second shard takes so long to save that the first shard is published without it.
    with rewriting(model / "shard-2.tmp"):
        write_files(model, {"shard-1": "step 200\n"})
        wait_until(lambda: ana.count_versions("model") > 1, TIMEOUT_SECONDS, "the second version")
        ana.try_rollout("model", timeout_seconds=10)
    write_files(model, {"shard-2.tmp": "step 200\n"})
    (model / "shard-2.tmp").replace(model / "shard-2")
    wait_for_text(loaded, "step 200 step 200")

    assert "step 200 step 100" not in read_text(loaded), "the hook never saw shards of two steps"


def test_replica_stores_a_checkpoint_next_to_a_busy_file(deployment: Deployment) -> None:
    ana, checkpoint = deployment.owner, os.urandom(2 << 20)
    run = write_files(ana.folder / "run", {"progress.json": "step 0", "config.json": "{}"})
    ana.watch(run)

    with rewriting(run / "progress.json"):
        write_files(run, {"checkpoint.bin": checkpoint})
        ben = deployment.add_replica("ben")
        wait_until(lambda: ana.count_versions("run") > 1, TIMEOUT_SECONDS, "the second version")

        wait_until(lambda: contains_content(ben.replica, checkpoint), 70, "the replica has the checkpoint")


def test_hook_runs_for_a_checkpoint_next_to_a_file_that_stays_busy(deployment: Deployment) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    run = write_files(ana.folder / "run", {"progress.json": "step 0", "config.json": "{}"})
    listing = ben.folder / "listing"
    ana.watch(run)

    with rewriting(run / "progress.json"):
        write_files(run, {"checkpoint.bin": os.urandom(2 << 20)})
        ben.sync(hook=f'ls "$TRIMARAN_EVENT_PATH" >> {listing}')
        wait_until((ben.synced / "run/checkpoint.bin").exists, TIMEOUT_SECONDS, "the checkpoint")

        # This wait must be longer than the time for which a busy path may block hooks.
        wait_until(lambda: "checkpoint.bin" in read_text(listing), 70, "the hook has run")


def test_watcher_publishes_rotated_checkpoints(deployment: Deployment) -> None:
    ana, ben = deployment.owner, deployment.add_replica("ben")
    run = write_files(ana.folder / "run", {"config.json": "{}"})

    def save_checkpoint(step: int) -> bytes:
        weights = os.urandom(2 << 20)
        write_files(run / f"checkpoint-{step}", {"weights.bin": weights, "state.json": str(step)})
        return weights

    first = save_checkpoint(100)
    ana.watch(run)
    wait_until(lambda: contains_content(ben.replica, first), TIMEOUT_SECONDS, "the first checkpoint")

    for step in (200, 300):
        weights = save_checkpoint(step)
        shutil.rmtree(run / f"checkpoint-{step - 100}")
        wait_until(
            lambda weights=weights: contains_content(ben.replica, weights),
            40,
            f"the replica has checkpoint {step}",
        )


@pytest.mark.parametrize(
    "odd_file",
    [
        "private weights",
        "absolute link",
        "socket",
    ],
)
def test_one_odd_file_does_not_block_the_other_files(deployment: Deployment, odd_file: str) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    run = write_files(ana.folder / "run", {"results.csv": "first"})
    ana.watch(run)
    ben.sync()
    wait_for_text(ben.synced / "run/results.csv", "first")

    if odd_file == "private weights":  # The safetensors library writes its files with this mode.
        (run / "model.safetensors").touch(0o600)
        write_files(run, {"model.safetensors": os.urandom(100_000)})
    elif odd_file == "absolute link":
        (run / "debug.log").symlink_to(ana.folder / "debug.log")
    else:
        os.mknod(run / "app.sock", stat.S_IFSOCK | 0o644)
    write_files(run, {"results.csv": "second"})

    wait_until(lambda: read_text(ben.synced / "run/results.csv") == "second", 40, "the other file arrives")
