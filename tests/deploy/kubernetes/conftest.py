"""Fixtures for the tests that `make test-kubernetes` runs. They share one cluster, and each has its own namespace."""

from __future__ import annotations

import itertools
import os
import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.kubernetes.cluster import MIRROR_DIRECTORY, Kubernetes
from testkit.kubernetes.workstation import Workstation


@pytest.fixture(scope="session")
def running_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    # Outside the sandbox, the cluster would change this machine's network and files.
    assert "KUBERNETES_SANDBOX" in os.environ, "Run these tests with `make test-kubernetes`."
    cluster = Kubernetes(tmp_path_factory.mktemp("kubernetes"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def kubernetes(running_cluster: Kubernetes) -> Iterator[Kubernetes]:
    """The cluster, with a new namespace as the default. That namespace enforces the strictest Pod Security level."""
    cluster, namespace = running_cluster, f"test-{secrets.token_hex(2)}"
    cluster.kubectl("create", "namespace", namespace)
    cluster.kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
    cluster.kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    cluster.kubectl("wait", "--for=create", "--timeout=5m", "serviceaccount/default")
    yield cluster
    print(cluster.describe_pods())  # pytest shows this after a failure.
    cluster.kubectl("delete", "namespace", namespace, "trimaran-mirror", "--ignore-not-found")
    # The mirror's files and home are on the node, so they outlive its namespace.
    subprocess.run(["find", MIRROR_DIRECTORY, "-mindepth", "1", "-delete"], check=True)
    os.chown(MIRROR_DIRECTORY, 0, 0)


@pytest.fixture
def new_workstation(kubernetes: Kubernetes, tmp_path: Path) -> Iterator[Callable[[str], Workstation]]:
    """A function that creates the workstation of a user. The workstations are destroyed after the test."""
    numbers = itertools.count(1)
    with ExitStack() as stack:

        def create(user: str) -> Workstation:
            workstation = Workstation(tmp_path / user, next(numbers), kubernetes.kubeconfig)
            stack.callback(workstation.destroy)
            return workstation

        yield create
