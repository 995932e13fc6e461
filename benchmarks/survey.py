"""Times the small operations of every day, each beside the tool that a user would pick instead.

    python -m benchmarks.survey [--only SCENARIO,...] [--scale S] [--rounds N]

`benchmarks.office` describes the machines. The files are real source files of this Python installation, and each round
of a cold read gets content of its own. A row's goal is half of its baseline's time. The options and the exit code are
the same as in the versions benchmark.
"""

from __future__ import annotations

import os
import random
import statistics
import sysconfig
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import count, cycle, islice
from pathlib import Path

from benchmarks.office import Office, Team, opened, wait_until_idle
from benchmarks.pair import WAIT_SECONDS_MAX
from benchmarks.scenarios import MIB, Measurement, Scenarios, Trial, run_scenarios, write_random

type Work = Callable[[Team, int], float]  # Returns the seconds of one round.

FILE_BYTES_MAX = 32 << 10
GIT = "git -c user.name=a -c user.email=a@example.org -c gc.auto=0"
CLIENT = "import trimaran; client = trimaran.connect(); client.ls('crew')"
_serial_numbers = count()


@cache
def _sources() -> list[bytes]:
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("**/*.py"))
    contents = (path.read_bytes() for path in paths if path.stat().st_size <= FILE_BYTES_MAX)
    return [content for content in contents if b"PRIVATE KEY" not in content]


def write_files(folder: Path, names: list[str]) -> None:
    """Write source files, each with a last line that no other has."""
    for name, content in zip(names, cycle(_sources())):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"%s# %d\n" % (content, next(_serial_numbers)))


def scaled(trial: Trial, number: int) -> int:
    return max(2, int(number * trial.scale))


def tree_names(files: int) -> list[str]:
    return [f"{number // 2000}/{number // 20 % 100}/{number}.py" for number in range(files)]


def shell(name: str, command: str) -> Work:
    """In commands and in code, % stands for the number of the round."""
    return lambda team, turn: team.time_shell(name, command.replace("%", str(turn)))


def python(name: str, setup: str, code: str) -> Work:
    return lambda team, turn: team.time_python(
        name, setup.replace("%", str(turn)), code.replace("%", str(turn))
    )


def share(office: Office, *names: str) -> None:
    for team in office.teams.values():
        team.shell("ana", f"trimaran share --replace {' '.join(str(office.files / name) for name in names)}")


def compare(
    office: Office, rounds: int, what: str, ours: Work, baselines: Mapping[str, Work], ratio: float = 0.5
) -> Measurement:
    """Let the releases and the baselines take turns, and return the medians. The goal is `ratio` of the best."""
    contenders = {title: (team, ours) for title, team in office.teams.items()}
    contenders |= {title: (office.teams["Trimaran"], work) for title, work in baselines.items()}
    seconds: dict[str, list[float]] = {title: [] for title in contenders}
    for turn in range(rounds):
        for title, (team, work) in list(contenders.items())[:: -1 if turn % 2 else 1]:
            wait_until_idle()
            seconds[title].append(work(team, turn))
    medians = {title: statistics.median(times) for title, times in seconds.items()}
    measured = medians.pop("Trimaran")
    return Measurement(what, measured, ratio * min(medians.values(), default=measured), others=medians)


def separate_files(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        files, number, rounds = office.files, scaled(trial, 200), trial.rounds
        for turn in range(rounds):
            write_files(files / f"loose{turn}", [f"{turn}-{index}.py" for index in range(number)])
        commit = shell("ana", f"cd {files}; {GIT} init -q; {GIT} add loose%; {GIT} commit -qm files")
        ours = shell("ana", f"trimaran share {files}/loose%/*")
        yield compare(office, rounds, f"`share` of {number} separate files", ours, {"git": commit})
        ours = shell(
            "ben", f"trimaran get -o got% {' '.join(f'crew/%-{index}.py' for index in range(number))}"
        )
        rsync = shell("ben", f"rsync -a rsync://{office.address}/files/loose% .")
        yield compare(office, rounds, f"`get` of {number} separate shares", ours, {"rsync": rsync})
        curl = shell("far", f"curl -fsS https://{office.address}/loose%/%-0.py")
        ours = shell("far", "trimaran cat crew/%-0.py")
        yield compare(office, rounds, "`cat` of a small file, 50 ms", ours, {"curl": curl})
        for team in office.teams.values():
            team.shell("far", "trimaran stop")
        ours = shell("far", "for _ in 1 2 3 4 5; do trimaran ls crew/%-0.py; done")
        rsync = shell(
            "far", f"for _ in 1 2 3 4 5; do rsync rsync://{office.address}/files/loose%/%-0.py; done"
        )
        yield compare(office, rounds, "five `ls` in a script without `start`, 50 ms", ours, {"rsync": rsync})


def reads(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        number, chunks, rounds = scaled(trial, 200), scaled(trial, 500), trial.rounds
        for turn in range(rounds):
            for name in ("cat", "open"):
                write_files(office.files / f"{name}{turn}", [f"{index}.py" for index in range(number)])
            data = f"numpy.random.default_rng({turn}).random({chunks} * 8192, 'f4')"
            code = f"zarr.create_array('{office.files}/array{turn}', data={data}, chunks=(8192,))"
            office.teams["Trimaran"].time_python("ana", "import numpy, zarr", code)
            share(office, f"cat{turn}", f"open{turn}", f"array{turn}")
        write_files(office.files, ["first"])
        share(office, "first")

        def row(what: str, code: str) -> Measurement:
            setup = (
                "import fsspec, zarr; URL = {!r}; fs, root = fsspec.url_to_fs(URL); fs.cat(root + '/first')"
            )
            https = python("far", setup.format(f"https://{office.address}"), code)
            return compare(
                office, rounds, what, python("far", setup.format("trimaran://crew"), code), {"HTTPS": https}
            )

        paths = f"[f'{{root}}/NAME%/{{index}}.py' for index in range({number})]"
        yield row(
            f"`cat` of {number} small files",
            f"assert len(fs.cat({paths.replace('NAME', 'cat')})) == {number}",
        )
        yield row(
            f"`open` of each of {number} small files",
            f"[fs.open(path).read() for path in {paths.replace('NAME', 'open')}]",
        )
        yield row(
            f"a zarr array of {chunks} chunks",
            "assert zarr.open_array(URL + '/array%', mode='r')[:].mean() > 0.49",
        )


def large_share(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        rounds, rsync = trial.rounds, f"rsync -aR rsync://{office.address}/files"
        for files in (scaled(trial, 2_000), scaled(trial, 20_000)):
            tree, names = f"tree{files}", tree_names(files)
            write_files(office.files / tree, names)
            share(office, tree)
            order = cycle(random.Random(1).sample(names, files))
            by_get, by_cache = (
                [[f"{tree}/{name}" for name in islice(order, 10)] for _ in range(rounds)] for _ in range(2)
            )
            each = python(
                "ben", "import os", f"for path in {by_get}[%]: assert not os.system(f'{rsync}/{{path}} r')"
            )
            ours = python("ben", CLIENT, f"for path in {by_get}[%]: client.get('crew/' + path, to='ten%')")
            yield compare(office, rounds, f"`get` of ten single files of {files:,}", ours, {"rsync": each})
            ours = python("ben", CLIENT, f"for path in {by_cache}[%]: client.cached_path('crew/' + path)")
            yield compare(
                office, rounds, f"`cached_path` of ten single files of {files:,}", ours, {"rsync": each}
            )
        listing = shell("ben", f"rsync -r rsync://{office.address}/files/{tree}")
        yield compare(
            office,
            rounds,
            f"`ls` of {files:,} files",
            shell("ben", f"trimaran ls crew/{tree}"),
            {"rsync": listing},
        )
        ours, whole = shell("ben", f"trimaran get crew/{tree} -o all"), shell("ben", f"{rsync}/{tree} r")
        yield compare(office, 1, f"`get` of {files:,} files", ours, {"rsync": whole})
        whole = shell("ben", f"{rsync}/{tree} r --checksum")
        yield compare(office, rounds, "the same, with nothing to do", ours, {"rsync -c": whole})


def beside_earlier(
    office: Office, rounds: int, what: str, name: str, change: Callable[[], object] | None = None
) -> Measurement:
    """Time `get` of a share, or of its update after each `change`. The earlier release is the only baseline."""

    def get(team: Team, turn: int) -> float:
        if change is None:
            team.shell("ben", f"rm -rf {name}{turn - 1}; trimaran verify crew/{name} || true")
        else:
            change()
            team.shell("ana", f"trimaran share --replace {office.files / name}")
        wait_until_idle()
        return team.time_shell("ben", f"trimaran get --replace crew/{name} -o {name}{'' if change else turn}")

    share(office, name)
    for team in office.teams.values() if change else ():
        team.shell("ben", f"trimaran get --replace crew/{name} -o {name}")
    return compare(office, rounds, what, get, {}, ratio=1.05)


def bulk(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        write_random(office.files / "large", scaled(trial, 1024) * MIB)
        yield beside_earlier(office, trial.rounds, "one file of 1 GiB", "large")
        for name in tree_names(scaled(trial, 10_000)):
            write_random(office.files / "folder" / name, 100_000)
        yield beside_earlier(office, trial.rounds, "10,000 files, 1 GB", "folder")
        write_files(office.files / "sources", tree_names(scaled(trial, 20_000)))
        yield beside_earlier(office, trial.rounds, "20,000 small real files", "sources")


def fast_link(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        path, size_bytes = office.files / "changing", scaled(trial, 256) * MIB

        def edit() -> None:
            with path.open("r+b") as file:
                for offset in range(0, size_bytes, 32 << 10):
                    os.pwrite(file.fileno(), os.urandom(8), offset)

        write_random(path, size_bytes)
        yield beside_earlier(office, trial.rounds, "256 MiB with an edit in every chunk", path.name, edit)
        yield beside_earlier(
            office,
            trial.rounds,
            "256 MiB of unrelated content",
            path.name,
            lambda: write_random(path, size_bytes),
        )


def history(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        versions, names = scaled(trial, 100), tree_names(scaled(trial, 2_000))
        for turn in range(trial.rounds):
            write_files(office.files / f"work{turn}", names[: len(names) // 10])
            for title, team in office.teams.items():
                folder = team.people["ana"].home.with_name(f"work{turn}")
                (office.files / f"work{turn}").copy(folder)
                edit = f"open(f'{folder}/{{name}}', 'a').write('# {title}')"
                code = f"for name in {list(islice(cycle(names[: len(names) // 10]), versions))}: {edit}; client.share('{folder}', replace=True)"
                team.time_python("ana", CLIENT, code)

        def log(team: Team, turn: int) -> float:
            started_at = time.perf_counter()
            warnings = team.shell(
                "far", f"trimaran log crew/work{turn} 2>&1 >/dev/null | grep -i warning || true"
            )
            if warnings and team is office.teams["Trimaran"]:
                raise RuntimeError(f"the log is incomplete: {warnings}")
            return time.perf_counter() - started_at

        yield compare(
            office, trial.rounds, f"the first `log` of {versions} versions, 50 ms", log, {}, ratio=0.2
        )


def rename(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        team, seconds = office.teams["Trimaran"], []
        for files in (scaled(trial, 10_000), scaled(trial, 100_000)):
            here, there = (team.people[name].home.with_name(f"work{files}") for name in ("ana", "ben"))
            for name in tree_names(files):
                (here / "old" / name).parent.mkdir(parents=True, exist_ok=True)
                (here / "old" / name).write_text(name)
            for name in ("ana", "ben"):
                team.shell(
                    name,
                    f"trimaran sync add crew/{here.name} {here.name}; trimaran sync wait crew/{here.name}",
                )
            wait_until_idle()
            started_at, answers = time.monotonic(), [0.0]
            (here / "old").rename(here / "new")
            while (there / "old").exists() and time.monotonic() < started_at + WAIT_SECONDS_MAX:
                answers += (team.time_shell(name, "trimaran status") for name in ("ana", "ben"))
                time.sleep(1)
            note = f"`status` answers within {max(answers):.1f} s"
            seconds.append(time.monotonic() - started_at)
            goal = seconds[0] * files / scaled(trial, 10_000)  # The time must grow no faster than the job.
            yield Measurement(f"a directory of {files:,} files", seconds[-1], goal, note)


SCENARIOS: Scenarios = {
    "separate-files": separate_files,
    "reads": reads,
    "large-share": large_share,
    "bulk": bulk,
    "fast-link": fast_link,
    "history": history,
    "rename": rename,
}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("survey", __doc__, SCENARIOS))
