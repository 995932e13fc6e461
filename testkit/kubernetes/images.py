"""Builds the container images with Buildah, and imports them into containerd, so that no registry is needed."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from testkit.hosts.host import IMAGES
from testkit.processes import ROOT
from testkit.upgrades.releases import read_released

PREVIOUS_RELEASE: Final = "1.2.0"
CURRENT_IMAGE: Final = "localhost/trimaran:current"
PREVIOUS_IMAGE: Final = f"localhost/trimaran:{PREVIOUS_RELEASE}"
# Each pod has a container that only keeps the pod's namespaces alive.
PAUSE_IMAGE: Final = "localhost/pause:1"

# Debian with Python replaces the Containerfile's base image. The Makefile builds it, and downloads the wheels.
_BASE_IMAGE: Final = "localhost/python:1"
_BASE_ARCHIVE: Final = Path(sys.prefix) / "kubernetes/root/python.tar"


def import_images() -> None:
    """Build the images of this checkout and of the previous release, and import them. containerd must be running."""
    container = _buildah("from", "scratch")
    _buildah("add", container, _BASE_ARCHIVE, "/")
    _buildah("commit", container, _BASE_IMAGE)

    container = _buildah("from", _BASE_IMAGE)
    _buildah("config", "--entrypoint", '["/usr/bin/sleep", "infinity"]', container)
    _buildah("commit", container, PAUSE_IMAGE)
    _import(PAUSE_IMAGE)

    _build(CURRENT_IMAGE, ROOT)
    _import(CURRENT_IMAGE)

    with tempfile.TemporaryDirectory() as source:
        subprocess.run(["tar", "-x", "-C", source], input=read_released(PREVIOUS_RELEASE), check=True)
        shutil.copy(ROOT / "requirements.lock", source)  # Only these versions have been downloaded.
        _build(PREVIOUS_IMAGE, Path(source))
    _import(PREVIOUS_IMAGE)


def _build(image: str, source: Path) -> None:
    _buildah(
        "build",
        "--isolation=chroot",
        f"--volume={IMAGES}/wheels:/wheels:ro",
        f"--build-arg=BASE={_BASE_IMAGE}",
        f"--file={source}/deploy/container/Containerfile",
        f"--tag={image}",
        source,
    )


def _import(image: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        archive = f"{folder}/image.tar"
        _buildah("push", image, f"docker-archive:{archive}:{image}")
        subprocess.run(["ctr", "--namespace=k8s.io", "images", "import", archive], check=True)


def _buildah(*arguments: str | Path) -> str:
    """Run Buildah, and return its output. Its storage is private to the sandbox."""
    return subprocess.check_output(["buildah", "--storage-driver=overlay", *arguments], text=True).strip()
