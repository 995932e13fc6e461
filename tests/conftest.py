"""What every test starts from."""

from __future__ import annotations

import gc
import multiprocessing.forkserver
import os
import signal
from collections import Counter
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings

from testkit.forked_cli import fork_or_spawn
from testkit.network.internet import Internet
from testkit.network.local_names import resolve_only_local_names
from testkit.network_namespaces import Unavailable
from testkit.processes import NO_DISCOVERY, Process, kill_daemons_below

if TYPE_CHECKING:
    from testkit.peers.devices import Devices

# On a busy machine any example takes longer than hypothesis likes; hanging is what pytest-timeout is for.
settings.register_profile("no-deadline", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("no-deadline")

# No test needs a public CA, and loading them is a tenth of the start of each process that imports aiohttp.
os.environ["SSL_CERT_FILE"] = os.devnull
# The tests in network namespaces turn discovery on.
os.environ.update(NO_DISCOVERY)
# The daemons of tests must not notify the developer's desktop.
os.environ.pop("DBUS_SESSION_BUS_ADDRESS", None)
os.environ.pop("INVOCATION_ID", None)

# Trackers and daemons raise the garbage collector's threshold too. The default of 700 doubles the time of some tests.
gc.set_threshold(20_000)

Process.spawn = fork_or_spawn
resolve_only_local_names()

# `make test` runs the tests directly in these directories, unless they are marked `slow`. They need no root, npm or
# browser. Tests anywhere else count as `slow`, unless they are marked `smoke`.
QUICK_DIRECTORIES = {
    "cluster",
    "cluster/api",
    "cluster/client",
    "cluster/http",
    "cluster/raft",
    "cluster/raft/storage",
    "cluster/service",
    "formats",
    "peer",
    "peer/public_links",
    "peer/storage",
    "peer/swarm",
    "state_machine",
    "trimaran/network",
    "trimaran/system",
    "trimaran_cli",
}

# Few of these tests depend on the number of trackers, and each tracker costs CPU time.
SINGLE_TRACKER_DIRECTORIES = {"peer/download", "peer/sharing", "peer/sync"}

# Only `make test-deploy` and `make test-kubernetes` run these tests. They name the directory, which overrides this list.
collect_ignore = ["deploy/hosts", "deploy/kubernetes"]
collect_ignore += ["windows/ntfs"]  # These run on Windows, with `unittest`.


@pytest.fixture
async def devices(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Devices]:
    """In-memory trackers, to which a scenario test adds devices. An indirect parameter sets their number."""
    from testkit.peers.devices import running_devices  # Most tests do not need to import the daemon.

    nodes = getattr(request, "param", 1 if _is_in(request.path, SINGLE_TRACKER_DIRECTORIES) else 3)
    async with running_devices(tmp_path, nodes) as started:
        yield started


@pytest.fixture
def large_shares(monkeypatch: pytest.MonkeyPatch) -> None:
    """Take no snapshots after a publish, as if the disk had no space, so that overwriting a file loses its content."""
    monkeypatch.setattr("peer.storage.history.History.lacking", lambda *_: iter(()))


@pytest.fixture
def nothing_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no check for gone content get an answer, as if an offline device might have whatever is missing."""
    monkeypatch.setattr("peer.sharing.gone.ANSWER_SECONDS", 0)


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """A daemon outlives the command that started it if it shares something. None may outlive its test."""
    yield tmp_path
    kill_daemons_below(tmp_path)


@pytest.fixture(scope="session", autouse=True)
def no_daemon_outlives_the_session(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Covers the homes of fixtures that serve several tests."""
    yield
    kill_daemons_below(tmp_path_factory.getbasetemp())


def pytest_configure() -> None:
    """A shell without job control starts what it puts in the background with SIGINT ignored, and children inherit
    that. Tests press Ctrl-C."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Let a worker's fork server do its imports now, so that no test's event loop has to wait for them."""
    if hasattr(session.config, "workerinput"):
        multiprocessing.forkserver.ensure_running()


def _is_in(path: Path, directories: set[str]) -> bool:
    return any(path.parent == Path(__file__).parent / name for name in directories)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the workers of `make test` from importing the files that have only slow tests."""
    if config.getoption("markexpr") != "not slow and not long" or not collection_path.match("test_*.py"):
        return None
    if _is_in(collection_path, QUICK_DIRECTORIES) or b"mark.smoke" in collection_path.read_bytes():
        return None
    return True


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Assign the tiers before `-m` selects by marker, and then order the files for the workers."""
    quick_files = {path for path in {item.path for item in items} if _is_in(path, QUICK_DIRECTORIES)}
    for item in items:
        if item.path not in quick_files and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.slow)
    yield
    if hasattr(config, "workerinput"):
        _interleave_files(items)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Mark the cases of a test as `long` unless its `ci_cases` names them. An unknown id is an error."""
    collected = yield
    if isinstance(collected, list) and collected and (marker := collected[0].get_closest_marker("ci_cases")):
        cases = {item.callspec.id: item for item in collected}
        if unknown := set(marker.args) - cases.keys():
            raise ValueError(f"ci_cases names {sorted(unknown)}, but the cases are {sorted(cases)}")
        for case_id in cases.keys() - set(marker.args):
            cases[case_id].add_marker(pytest.mark.long)
    return collected


def _interleave_files(items: list[pytest.Item]) -> None:
    """Alternate between the files with the most tests and those with the fewest.

    The former mostly wait for timers, and the latter run many real processes, so a mix keeps the cores evenly busy.
    Both kinds take long, and should not be left for the end. The upgrades take longest, so they come first.
    """
    paths = [path for path, _ in Counter(item.path for item in items).most_common()]
    ranks = {path: min(index, len(paths) - index) for index, path in enumerate(paths)}
    items.sort(key=lambda item: (not _is_in(item.path, {"upgrade"}), ranks[item.path]))


def pytest_collection_finish() -> None:
    """Exclude the imported modules and the collected tests from garbage collection.

    On a busy machine, a full collection of these objects pauses a worker for about a second. That is longer than the
    election timeout of the Raft nodes, and than the deadlines of the clients, that run inside the worker.
    """
    gc.collect()
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--no-skips",
        action="store_true",
        help='a skip is a failure, unless its reason begins with "optional:"',
    )


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport, config: pytest.Config) -> None:
    """A missing browser or client must not let CI pass without their tests."""
    if config.getoption("--no-skips") and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith("optional:"):
            report.outcome, report.longrepr = "failed", f"This test must not be skipped: {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report, item.config)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report, collector.config)
    return report


@pytest.fixture
def internet(tmp_path: Path) -> Iterator[Internet]:
    try:
        created = Internet(tmp_path)
    except Unavailable as reason:
        pytest.skip(str(reason))
    with created:
        yield created
