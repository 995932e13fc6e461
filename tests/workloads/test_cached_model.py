"""Processes on one server load a real model while a new version arrives, and again without any tracker."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from deployment import TIMEOUT_SECONDS, Deployment, Device, write_files
from test_checked_rollout import HERE, WEIGHTS, with_last_weight

from testkit.hosts.guides import commands


class Loader:
    """A process that runs load_model.py."""

    def __init__(self, server: Device, shared: str) -> None:
        command = [sys.executable, str(HERE / "load_model.py"), shared]
        self._process = subprocess.Popen(
            command, env=server.cli.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def directory(self) -> Path:
        assert self._process.stdout is not None
        return Path(self._process.stdout.readline().strip())

    def last_weight(self) -> float:
        output, _ = self._process.communicate("\n", TIMEOUT_SECONDS)
        return float(output.splitlines()[-1])


# CI covers the cache in tests/peer/cache/.
@pytest.mark.long
def test_two_processes_load_a_real_model(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")  # The test suite disables the public CAs.
    hub = pytest.importorskip("huggingface_hub")
    config, weights = (
        Path(hub.hf_hub_download("timm/resnet18.a1_in1k", name)).read_bytes()
        for name in ("config.json", WEIGHTS)
    )
    ana, server = deployment.owner, deployment.add_server("server")
    model = write_files(
        ana.folder / "model", {"config.json": config, WEIGHTS: with_last_weight(weights, 0.25)}
    )
    ana.share(model)
    quick, slow = Loader(server, "crew/model"), Loader(server, "crew/model")
    first = slow.directory()
    assert (quick.directory(), quick.last_weight()) == (first, 0.25)

    ana.share(write_files(model, {WEIGHTS: with_last_weight(weights, 0.5)}))
    updated = Loader(server, "crew/model")
    assert updated.directory() != first
    assert (slow.last_weight(), updated.last_weight()) == (0.25, 0.5)

    server.stop()
    ana.stop()
    deployment.kill_tracker()
    pinned = [Loader(server, f"crew/model@{number}") for number in (1, 2)]
    assert [loader.last_weight() for loader in pinned] == [0.25, 0.5]
    assert Loader(server, "crew/model").last_weight() == 0.5
    assert sorted(row["version"] for row in server.cli.answer("cache", "list")) == [1, 2]
    assert server.cli.answer("cache", "clear") == []
    assert len(server.cli.answer("cache", "clear", "--in-use")) == 2


LOAD_WITH_LIBRARIES = """
import sys, onnx, trimaran
from safetensors.numpy import load_file
from tokenizers import Tokenizer

directory = trimaran.cached_path(sys.argv[1])
graph = onnx.load(directory / "onnx/model.onnx").graph
tokenizer = Tokenizer.from_file(str(directory / "tokenizer.json"))
print(any(tensor.raw_data for tensor in graph.initializer), len(load_file(directory / "model.safetensors")), "[CLS]" in tokenizer.to_str())
"""


@pytest.mark.long
def test_a_real_model_loads_before_and_after_its_next_version(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")
    hub, onnx = pytest.importorskip("huggingface_hub"), pytest.importorskip("onnx")
    ana, server = deployment.owner, deployment.add_server("server")
    files = {
        name: Path(hub.hf_hub_download("sentence-transformers/all-MiniLM-L6-v2", name)).read_bytes()
        for name in ("tokenizer.json", "model.safetensors")
    }
    model = write_files(ana.folder / "model", {**files, "onnx/README.md": "first"})
    graph = onnx.load_from_string(
        Path(hub.hf_hub_download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")).read_bytes()
    )
    # Every model above 2 GB has its weights in an external file, which must have only one hard link.
    onnx.save(graph, model / "onnx/model.onnx", save_as_external_data=True, location="model.onnx_data")

    def load(shared: str) -> str:
        command = [sys.executable, "-c", LOAD_WITH_LIBRARIES, shared]
        return subprocess.check_output(command, env=server.cli.environment, text=True)

    ana.share(model)
    assert load("crew/model") == "True 104 True\n"
    ana.share(write_files(model, {"onnx/README.md": "second"}))
    assert load("crew/model@2") == load("crew/model@1") == "True 104 True\n"


@pytest.mark.long
def test_the_guide_publishes_a_snapshot_of_hugging_face(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")
    pytest.importorskip("huggingface_hub")
    ana, server = deployment.owner, deployment.add_server("server")
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HF_HOME": str(ana.folder / "hub"),
    }
    script = commands("models", "Publish from Hugging Face")
    subprocess.run(["sh", "-ec", script], env=ana.cli.environment | variables, check=True)
    directory = Path(server.cli.answer("cache", "path", "crew/minilm")["path"])
    assert (directory / WEIGHTS).stat().st_size > 80 << 20 and not (directory / WEIGHTS).is_symlink()
