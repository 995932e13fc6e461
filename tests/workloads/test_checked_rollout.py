"""A model goes to four mirrors, followed by one with NaN weights. Daemons are killed during checks and switches."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from deployment import TIMEOUT_SECONDS, Deployment, read_text, wait_for_text, write_files

from testkit.files import read
from testkit.processes import wait_until

np = pytest.importorskip("numpy")
from check_weights import float_tensors  # noqa: E402 - it needs numpy

HERE = Path(__file__).parent
WEIGHTS = "model.safetensors"


def with_last_weight(weights: bytes, value: float) -> bytes:
    data = bytearray(weights)
    *_, (_, values) = float_tensors(data)
    values[-1] = value
    return bytes(data)


@contextmanager
def observing(folders: list[Path]) -> Iterator[set[tuple[bytes, int]]]:
    """Keep loading the models as a server would. Yields the pairs of a configuration and a weights checksum seen."""
    seen: set[tuple[bytes, int]] = set()
    has_ended = threading.Event()

    def load(folder: Path) -> None:
        descriptor = os.open(folder, os.O_RDONLY)

        def opener(name: str, flags: int) -> int:
            return os.open(name, flags, dir_fd=descriptor)

        try:
            # The directory may be that of the old version, which is being deleted.
            with (
                suppress(FileNotFoundError),
                open("config.json", "rb", opener=opener) as config,
                open(WEIGHTS, "rb", opener=opener) as weights,
            ):
                seen.add((config.read(), zlib.crc32(weights.read())))
        finally:
            os.close(descriptor)

    def observe() -> None:
        while not has_ended.wait(0.02):
            for folder in folders:
                load(folder)

    with ThreadPoolExecutor(1) as executor:
        observer = executor.submit(observe)
        try:
            yield seen
        finally:
            has_ended.set()
        observer.result()


def roll_out(deployment: Deployment, config: bytes, weights: bytes) -> None:
    first = {"config.json": config, WEIGHTS: weights}
    tuned = {"config.json": config + b"\n", WEIGHTS: with_last_weight(weights, 0.5)}
    broken = {"config.json": config + b"\n\n", WEIGHTS: with_last_weight(weights, float("nan"))}
    ana, servers = deployment.owner, [deployment.add_member(f"web{number}") for number in range(4)]
    models = [server.synced / "model" for server in servers]

    def publish(files: dict[str, bytes]) -> None:
        ana.share(write_files(ana.folder / "model", dict(files)))

    publish(first)
    for server in servers:
        # While the file `hold` exists, the check writes its process id there, and hangs.
        hold = server.folder / "hold"
        check = f'{sys.executable} {HERE}/check_weights.py "$TRIMARAN_EVENT_PATH"'
        server.sync(
            mirror=True, check=f'if [ -e {hold} ]; then echo "$$" > {hold}; exec sleep 600; fi; {check}'
        )
    assert ana.try_rollout("model", expect=4) is None

    with observing(models) as seen, ExitStack() as stack:
        # Three daemons die while they switch to a good version, and only return when the broken one is the head.
        daemons = []
        for server, point in zip(servers, ("assembling", "before-switch", "after-switch"), strict=False):
            server.stop()
            daemons.append(server.start_with(HERE / "killed_daemon.py", point))
            stack.callback(daemons[-1].kill)
        publish(tuned)
        wait_until(lambda: not any(daemon.is_alive for daemon in daemons), TIMEOUT_SECONDS, "three crashes")
        assert [daemon.exit_code for daemon in daemons] == [-signal.SIGKILL] * 3
        wait_until(lambda: ana.rollout("model")["done"] == 1, TIMEOUT_SECONDS, "the fourth mirror")
        assert [read(model) for model in models] == [first, first, tuned, tuned]

        # The fourth daemon dies while it checks the broken version.
        hold = write_files(servers[3].folder, {"hold": ""}) / "hold"
        publish(broken)
        wait_for_text(hold, "\n")
        check_pid = int(read_text(hold))
        os.kill(servers[3].status()["pid"], signal.SIGKILL)
        hold.unlink()
        for server in servers:
            server.start()
        wait_until(lambda: ana.rollout("model")["failed"] == 4, TIMEOUT_SECONDS, "four failed checks")
        assert ana.try_rollout("model", expect=4) == "rollout-failed"
        assert all(device["reason"].endswith("is not finite") for device in ana.rollout("model")["devices"])
        assert [read(model) for model in models] == [first, first, tuned, tuned]
        with pytest.raises(ProcessLookupError):
            os.kill(check_pid, 0)

        ana.restore_previous("model")
        assert ana.try_rollout("model", expect=4) is None
        assert [read(model) for model in models] == [tuned] * 4

    assert seen == {(files["config.json"], zlib.crc32(files[WEIGHTS])) for files in (first, tuned)}


# CI covers checks and interrupted switches in tests/peer/sync/test_check.py.
@pytest.mark.long
def test_a_generated_model(deployment: Deployment) -> None:
    values = np.random.default_rng(0).standard_normal(100_000).astype("<f4").tobytes()
    header = json.dumps({"weight": {"dtype": "F32", "shape": [100_000], "data_offsets": [0, len(values)]}})
    roll_out(deployment, b"{}", len(header).to_bytes(8, "little") + header.encode() + values)


@pytest.mark.long
def test_a_real_model(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")  # The test suite disables the public CAs.
    hub = pytest.importorskip("huggingface_hub")
    config, weights = (
        Path(hub.hf_hub_download("timm/resnet18.a1_in1k", name)).read_bytes()
        for name in ("config.json", WEIGHTS)
    )
    roll_out(deployment, config, weights)
