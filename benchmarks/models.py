"""Measures what a fleet of programs that call `cached_path` costs the publisher, beside plain HTTP.

    python -m benchmarks.models [--only together,in-turn] [--scale S] [--rounds N]

Twelve servers, each in its own network namespace, load a model of 128 MiB and keep running. Only the publisher's
uplink is limited, to 100 Mbit/s. The options and the exit code are the same as in the versions benchmark.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.pair import GROUP, WAIT_SECONDS_MAX, check
from benchmarks.scenarios import MIB, Measurement, Scenarios, Trial, run_scenarios, write_random
from testkit import network_namespaces
from testkit.cli_users import Person
from testkit.network_namespaces import Host
from testkit.processes import Process, kill_daemons_below, wait_until

SERVERS = 12
UPLINK_BYTES_PER_SECOND = 12_500_000
SERVE = f"import sys, trimaran; print('loaded', trimaran.cached_path('{GROUP}/model'), flush=True); sys.stdin.read()"
FETCH = "import sys, urllib.request; urllib.request.urlretrieve(*sys.argv[1:]); print('loaded', flush=True); sys.stdin.read()"


def sent_bytes(host: Host) -> int:
    return int(subprocess.check_output([*host.prefix, "cat", "/sys/class/net/eth0/statistics/tx_bytes"]))


def load_all(start: Callable[[int], Process], numbers: Sequence[int], *, is_together: bool) -> float:
    """Start the servers with these numbers, and return the seconds until all have loaded the model."""
    started_at = time.monotonic()
    for batch in [numbers] if is_together else [[number] for number in numbers]:
        for server in [start(number) for number in batch]:
            wait_until(lambda: "loaded" in server.output(), WAIT_SECONDS_MAX, "the model", [server])  # noqa: B023
    return time.monotonic() - started_at


def run_round(model: Path, folder: Path, *, is_together: bool) -> tuple[float, float, float]:
    """Return the copies that the publisher has sent, the seconds that this took, and the seconds over HTTP."""
    rates = [UPLINK_BYTES_PER_SECOND, *[0] * (SERVERS + 1)]
    with network_namespaces.limited(rates) as ((publisher_host, *hosts), tracker_host), ExitStack() as stack:
        stack.callback(kill_daemons_below, folder)
        admin = Person(folder / "admin", tracker_host)
        admin.answer("start", "--name", "ana")
        admin.answer("group", "create", GROUP)
        key = admin.answer("key", "create", GROUP, "--name", "servers")["key"]
        write_key = admin.answer("key", "create", GROUP, "--name", "release", "--write")["key"]
        publisher = Person(folder / "publisher", publisher_host, {"TRIMARAN_KEY": write_key})
        publisher.answer("share", str(model.parent), "--group", GROUP, "--name", "model")

        def start(label: str, host: Host, *arguments: str) -> Process:
            variables = {"TRIMARAN_KEY": key, "TRIMARAN_MACHINE": label}
            environment = Person(folder / label, host, variables).environment
            process = Process(
                [sys.executable, *arguments],
                folder / f"{label}.log",
                environment=environment,
                prefix=host.prefix,
            )
            stack.callback(process.kill)
            return process

        def start_server(number: int) -> Process:
            return start(f"server-{number}", hosts[number], "-c", SERVE)

        before = sent_bytes(publisher_host)
        seconds = load_all(start_server, range(SERVERS), is_together=is_together)
        copies = (sent_bytes(publisher_host) - before) / model.stat().st_size
        publisher.answer("stop")
        load_all(start_server, [SERVERS], is_together=is_together)
        for number in range(SERVERS + 1):
            check(model, next((folder / f"server-{number}").glob(f"version-cache/*/*/files/{model.name}")))

        web = start(
            "web", publisher_host, "-u", "-m", "http.server", "--directory", str(model.parent), "8000"
        )
        wait_until(lambda: "Serving" in web.output(), WAIT_SECONDS_MAX, "the web server", [web])
        url = f"http://{publisher_host.address}:8000/{model.name}"

        def start_client(number: int) -> Process:
            return start(
                f"client-{number}", hosts[number], "-c", FETCH, url, str(folder / f"fetched-{number}")
            )

        return copies, seconds, load_all(start_client, range(SERVERS), is_together=is_together)


def fleet(trial: Trial, *, is_together: bool) -> Iterator[Measurement]:
    trial.source.mkdir()
    write_random(model := trial.source / "model.safetensors", int(128 * MIB * trial.scale))
    rounds = []
    for _ in range(trial.rounds):
        with tempfile.TemporaryDirectory(dir=trial.folder) as folder:
            rounds.append(run_round(model, Path(folder), is_together=is_together))
    copies, seconds, http_seconds = map(statistics.median, zip(*rounds, strict=True))
    note = "including protocol overhead; one more server succeeded after the publisher had left"
    yield Measurement("copies that the publisher sends", copies, 1.5, note, others={"HTTP": SERVERS})
    yield Measurement(
        "seconds until all servers have the model", seconds, http_seconds, others={"HTTP": http_seconds}
    )


SCENARIOS: Scenarios = {
    "together": partial(fleet, is_together=True),
    "in-turn": partial(fleet, is_together=False),
}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("models", __doc__, SCENARIOS))
