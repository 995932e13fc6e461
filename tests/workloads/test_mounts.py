"""`trimaran mount`, with the kernel's FUSE and real programs."""

from __future__ import annotations

import errno
import mmap
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from deployment import TIMEOUT_SECONDS, Deployment, Device, read_text, write_files

from testkit.cli_users import first_json_output, install_startup_code, run_as_job
from testkit.files import mounted_disk, read
from testkit.hosts.guides import commands
from testkit.network.ports import free_ports
from testkit.processes import Process, kill_daemon, wait_until

MIB = 1 << 20
pytestmark = pytest.mark.skipif(
    not os.access("/dev/fuse", os.W_OK) or os.geteuid(), reason="it needs root and FUSE"
)
Mount = Callable[[Device, str, str], tuple[Path, Process]]


@pytest.fixture
def mount(deployment: Deployment) -> Iterator[Mount]:
    with ExitStack() as stack:

        def start(device: Device, shared: str, name: str) -> tuple[Path, Process]:
            directory = device.folder / name
            command = [sys.executable, "-m", "trimaran", "mount", shared, str(directory), "--json"]
            process = Process(command, device.folder / f"{name}.log", environment=device.cli.environment)
            stack.callback(process.stop)
            first_json_output(process)
            return directory, process

        yield start


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=600).stdout


def error_of(work: Callable[[], object]) -> int | None:
    with pytest.raises(OSError) as caught:
        work()
    return caught.value.errno


def test_a_mount_shows_a_group_to_its_user_and_changes_nothing(deployment: Deployment, mount: Mount) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    files = {
        "bin/run": "#!/bin/sh\necho ran",
        "docs/Für Elise": "needle",
        "empty": "",
        "large": os.urandom(9 * MIB),
    }
    work = write_files(ana.folder / "work", files)
    (work / "bin/run").chmod(0o4755)
    (work / "docs/link").symlink_to("../bin/run")
    os.utime(work / "large", (1e9, 1e9))
    ana.share(work)
    ana.share(work / "bin/run")
    directory, process = mount(ben, "crew", "crew")

    assert run("ls", directory) == "run\nwork\n"
    assert run(directory / "run") == run(directory / "work/docs/link") == "ran\n"
    large = directory / "work/large"
    assert (large.stat().st_size, large.stat().st_mtime, large.stat().st_mode) == (9 * MIB, 1e9, 0o100644)
    with large.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
        assert mapped[5 * MIB : 5 * MIB + 9] == files["large"][5 * MIB : 5 * MIB + 9]
    (cached,) = (use["size_bytes"] for use in ben.cli.answer("space") if use["kind"] == "read-cache")
    assert cached < 2 * MIB
    assert run("grep", "-rl", "needle", directory) == f"{directory}/work/docs/Für Elise\n"
    assert run("diff", "-r", "-x", ".trimaran", work, directory / "work") == ""

    assert error_of((directory / "work/absent").stat) == error_of((directory / "absent").stat) == errno.ENOENT
    assert error_of((directory / "new").touch) == error_of(large.unlink) == errno.EROFS
    assert os.statvfs(directory).f_flag & 7 == os.ST_RDONLY | os.ST_NOSUID | os.ST_NODEV
    entry = os.open(directory, os.O_PATH)
    other_user = subprocess.run(
        ["ls", f"/proc/self/fd/{entry}/"], user=65534, pass_fds=[entry], capture_output=True, check=False
    )
    os.close(entry)
    assert b"Permission denied" in other_user.stderr
    (ben.folder / "link").symlink_to(directory)
    for words in (
        ("sync", "add", "crew/work", f"{ben.folder}/link/work"),
        ("get", "crew/run", "-o", str(directory)),
        ("share", str(large)),
    ):
        assert "is in the mount" in ben.cli.rejection(*words)[1]
    assert "already a mount" in ben.cli.rejection("mount", "crew", str(directory))[1]
    assert "not an empty directory" in ben.cli.rejection("mount", "crew", str(work))[1]
    assert ben.cli.rejection("mount", "crew/work@9", str(ben.folder / "other"))[0] == 3

    assert process.stop(number=signal.SIGINT) == 0
    assert not directory.is_mount() and not read(directory)


def test_only_an_unpinned_mount_follows_and_an_open_file_keeps_its_version(
    deployment: Deployment, mount: Mount
) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    old, new = os.urandom(2 * MIB), os.urandom(MIB)
    ana.share(work := write_files(ana.folder / "work", {"model": old, "secret": "key", "same": "unread"}))
    (latest, following), (pinned, pinning) = (
        mount(ben, "crew/work", "latest"),
        mount(ben, "crew/work@1", "pinned"),
    )
    with (
        (latest / "model").open("rb", buffering=0) as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped,
    ):
        assert file.read(10) == old[:10]
        ana.share(write_files(work, {"model": new, "added": "2"}))
        ana.rename("work", "renamed")
        wait_until(lambda: (latest / "model").read_bytes() == new, TIMEOUT_SECONDS, "the new version")
        assert (mapped[:], file.read(), os.fstat(file.fileno()).st_size) == (old, old[10:], len(old))
    assert read(pinned) == {"model": old, "secret": b"key", "same": b"unread"}

    with (pinned / "secret").open("rb", buffering=0) as secret:
        assert secret.read() == b"key"
        ana.cli.answer("member", "remove", "crew", "ben", "--yes")
        wait_until(
            lambda: not (following.is_alive or pinning.is_alive), TIMEOUT_SECONDS, "the end of the mounts"
        )
        assert error_of(lambda: os.pread(secret.fileno(), 3, 0)) in (errno.ENOTCONN, errno.EIO)
    assert (following.exit_code, pinning.exit_code, read(latest), read(pinned)) == (4, 4, {}, {})


def test_a_mount_is_never_published(deployment: Deployment, mount: Mount) -> None:
    ana = deployment.owner
    ana.share(write_files(ana.folder / "pay", {"salaries": "secret"}))
    project = write_files(ana.folder / "project", {"own": "1"})
    directory, _ = mount(ana, "crew/pay", "project/data")
    linking = write_files(ana.folder / "linking", {"own": "1"})
    (linking / "link").symlink_to(directory / "salaries")
    for words in ((str(project),), (str(linking), "--dereference")):
        assert "a mount of a group" in ana.cli.rejection("share", *words)[1]
    mount(ana, "crew", "Trimaran/crew")
    assert "is in the mount" in ana.cli.rejection("sync", "add", "crew/new")[1]


def test_a_pinned_mount_obeys_withdrawals(deployment: Deployment, mount: Mount) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    ana.share(work := write_files(ana.folder / "work", {"secret": "key", "other": "text"}))
    (work / "secret").unlink()
    ana.share(work)
    early, process = mount(ben, "crew/work@1", "early")
    assert (early / "secret").read_bytes() == b"key"
    ana.cli.answer("rm", "crew/work/secret", "--purge", "--yes")
    wait_until(lambda: not is_readable(early / "secret"), TIMEOUT_SECONDS, "the purge")
    late, _ = mount(ben, "crew/work@1", "late")
    assert (is_readable(late / "secret"), (late / "other").read_bytes()) == (False, b"text")
    ana.cli.answer("rm", "crew/work@1", "--yes")
    wait_until(lambda: not process.is_alive, TIMEOUT_SECONDS, "the end of the mount")
    assert process.exit_code == 3


def is_readable(path: Path) -> bool:
    return subprocess.run(["cat", path], capture_output=True, check=False).returncode == 0


def test_an_outage_neither_ends_nor_empties_a_mount(deployment: Deployment, mount: Mount) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    ana.share(write_files(ana.folder / "work", {"file": "text"}))
    (group, _), (_, pinning) = mount(ben, "crew", "crew"), mount(ben, "crew/work@1", "pinned")
    deployment.kill_tracker()
    kill_daemon(ben.home)
    assert ben.cli.run("log", "crew/work").returncode == 6
    time.sleep(2)  # The kernel trusts a name for a second.
    assert run("ls", group) == "work\n" and pinning.is_alive


def test_space_keeps_a_cached_version_that_cannot_be_fetched_again(deployment: Deployment) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    cached = {}
    for name in ("listed", "deleted"):
        ana.share(write_files(ana.folder / name, {"file": name}))
        code = f"import trimaran; print(trimaran.cached_path('crew/{name}@1'), end='/file')"
        cached[name] = Path(
            subprocess.check_output([sys.executable, "-c", code], env=ben.cli.environment, text=True)
        )
    (cache,) = (use["path"] for use in ben.cli.answer("space") if use["kind"] == "cache")
    run("find", cache, "-exec", "touch", "-h", "-d", "3 days ago", "{}", "+")
    ana.cli.answer("rm", "crew/deleted", "--yes")
    ben.cli.answer("space", "--free")
    assert [name for name, path in cached.items() if path.exists()] == ["deleted"]


def test_a_read_outlives_the_daemon_and_fails_without_a_seeder(deployment: Deployment, mount: Mount) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    files = {name: os.urandom(6 * MIB) for name in ("first", "second", "third")} | {"local": b"here"}
    ana.share(write_files(ana.folder / "work", files))
    ben.stop()
    impatient = "import peer.settings as s; s.DEFAULT_TIMINGS = s.Timings(give_up_seconds=8.0)"
    ben.cli.variables |= install_startup_code(ben.folder / "startup", impatient)
    ben.cli.answer("get", "crew/work/local", "-o", str(ben.folder))
    directory, process = mount(ben, "crew/work", "mount")
    ana.cli.answer("config", "limit_upload", "2M")

    with ThreadPoolExecutor() as threads:
        with (directory / "first").open("rb") as file:
            start, rest = file.read(MIB), threads.submit(file.read)
            kill_daemon(ben.home)
            assert start + rest.result() == files["first"]
        with (directory / "second").open("rb", buffering=0) as file:
            received = bytearray(file.read(MIB))
            kill_daemon(ana.home)
            deployment.kill_tracker()

            def read_on() -> None:
                while data := file.read(1 << 16):
                    received.extend(data)

            assert threads.submit(error_of, read_on).result(TIMEOUT_SECONDS) == errno.EIO
    assert len(received) < 6 * MIB and files["second"].startswith(received)
    assert "cannot be read now" in process.output()
    assert error_of((directory / "third").read_bytes) == errno.EIO
    with (directory / "second").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert file.read(MIB // 2) == files["second"][: MIB // 2]
    assert (directory / "local").read_bytes() == b"here"

    process.send(signal.SIGKILL)
    wait_until(
        lambda: str(directory) not in read_text(Path("/proc/self/mountinfo")), TIMEOUT_SECONDS, "the unmount"
    )


def test_a_device_joins_a_folder_that_is_larger_than_its_disk(deployment: Deployment, mount: Mount) -> None:
    ana = deployment.owner
    files = {
        f"{part}/data": os.urandom(size * MIB) for part, size in (("raw", 56), ("cuts", 26), ("mine", 20))
    }
    write_files(ana.folder / "film", {**files, "notes.txt": "draft"})
    ana.sync_two_way("film")
    ana.cli.answer("sync", "wait")
    invite = ana.cli.answer("invite", "create", "crew")["link"]
    with mounted_disk(ana.folder.with_name("ben"), 64), ExitStack() as stack:
        stack.callback((ben := deployment.new_device("ben")).stop)
        line = f"{sys.executable} -m trimaran join {invite} --name ben"
        shown = run_as_job(line, ben.cli.environment, ben.folder, typed="y\nn\ny\nn\n")
        assert (
            "raw (56.0 MiB) does not fit" in shown
            and "Download cuts" in shown
            and "trimaran mount crew/film" in shown
        )
        ben.cli.answer("sync", "wait")
        film = ben.folder / "Trimaran/crew/film"
        assert read(film).keys() == {"mine/data", "notes.txt"}
        write_files(film, {"mine/edit": "by ben"})
        wait_until(lambda: read_text(ana.folder / "film/mine/edit") == "by ben", TIMEOUT_SECONDS, "the edit")
        directory, process = mount(ben, "crew/film", "all")
        assert files.items() <= read(directory).items()
        assert shutil.disk_usage(ben.folder).free > 30 * MIB
        with suppress(OSError):
            (ben.folder / "filler").write_bytes(bytes(64 * MIB))
        ben.cli.answer("sync", "free", str(film / "mine/data"))
        (ben.folder / "filler").unlink()
        ben.cli.answer("sync", "keep", str(film / "cuts"))
        assert read(film).keys() == {"cuts/data", "mine/edit", "notes.txt"}
        assert "Released" in ben.cli.run("space", "--free").stdout
        ben.stop()
        wait_until(lambda: not process.is_alive, TIMEOUT_SECONDS, "the end of the mount")


WRITE_DATA = """
import sys, huggingface_hub, polars
wanted = ["config.json", "tokenizer*.json", "model.safetensors"]
huggingface_hub.snapshot_download("sentence-transformers/all-MiniLM-L6-v2", local_dir=f"{sys.argv[1]}/model", allow_patterns=wanted)
polars.DataFrame({"n": range(2_000_000)}).write_parquet(f"{sys.argv[1]}/table.parquet")
"""
READ_WITH_LIBRARIES = """
import sys, duckdb, polars, transformers
table, model = f"{sys.argv[1]}/table.parquet", f"{sys.argv[1]}/model"
print(polars.scan_parquet(table).sum().collect().item(), *duckdb.sql(f"SELECT sum(n) FROM '{table}'").fetchone())
tokens = transformers.AutoTokenizer.from_pretrained(model)("a boat", return_tensors="pt")
print(transformers.AutoModel.from_pretrained(model)(**tokens).last_hidden_state.sum().item())
"""


@pytest.mark.long
def test_real_programs_read_through_a_mount(
    deployment: Deployment, mount: Mount, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    if not all(map(shutil.which, ("ffmpeg", "rclone", "micromamba"))):
        pytest.skip("it needs ffmpeg, rclone and micromamba")
    monkeypatch.delenv("SSL_CERT_FILE")
    packages = "polars", "python-duckdb", "transformers", "pytorch-cpu"
    run(
        "micromamba",
        "create",
        "--quiet",
        "--yes",
        "--prefix",
        tmp_path / "env",
        "--channel",
        "conda-forge",
        *packages,
    )
    python, ana, ben = tmp_path / "env/bin/python", deployment.owner, deployment.add_member("ben")
    data = ana.folder / "data"
    run(python, "-c", WRITE_DATA, data)
    run("ffmpeg", "-v", "error", "-f", "lavfi", "-i", "testsrc=duration=20", data / "clip.mp4")
    ana.share(data)
    directory, _ = mount(ben, "crew/data", "data")

    assert run(python, "-c", READ_WITH_LIBRARIES, directory) == run(python, "-c", READ_WITH_LIBRARIES, data)
    frames = [
        run("ffmpeg", "-v", "error", "-ss", "15", "-i", root / "clip.mp4", "-f", "md5", "-")
        for root in (data, directory)
    ]
    assert frames[0] == frames[1]
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server = Process(
        ["rclone", "serve", "webdav", str(directory), "--addr", address], tmp_path / "rclone.log"
    )
    try:
        wait_until(lambda: "started" in server.output(), TIMEOUT_SECONDS, "rclone", [server])
        with build_opener(ProxyHandler({})).open(f"http://{address}/clip.mp4") as response:
            assert response.read() == (data / "clip.mp4").read_bytes()
    finally:
        server.kill()


def test_without_fuse_the_error_says_what_to_install(deployment: Deployment, tmp_path: Path) -> None:
    deployment.owner.cli.variables["PATH"] = str(tmp_path)
    result = deployment.owner.cli.run("mount", "crew", str(tmp_path / "mount"))
    assert result.returncode == 2 and "apt install fuse3" in result.stderr and "[mount]" in result.stderr


def test_the_commands_of_the_guide_work(deployment: Deployment, mount: Mount) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")

    def arguments(heading: str) -> list[list[str]]:
        script = commands("disk-space", heading).replace("~", str(ben.folder))
        return [shlex.split(line, comments=True)[1:] for line in script.splitlines()]

    ana.share(write_files(ana.folder / "campaign", {"raw/march/a": "1", "raw/april/b": "2"}))
    for text in ("first", "second", "third"):
        ana.share(write_files(ana.folder / "dataset", {"rows": text}))
    ben.cli.answer("sync", "add", "crew/campaign", str(campaign := ben.folder / "Campaign"))
    ben.cli.answer("sync", "wait")
    for words in (*arguments("Free and keep"), *arguments("See what takes the space")):
        ben.cli.answer(*words)
    assert read(campaign) == {"raw/march/a": b"1"}
    group, pinned = (mount(ben, *words[1:])[0] for words in arguments("Mount a group or a share"))
    assert (read(group)["campaign/raw/april/b"], read(pinned)) == (b"2", {"rows": b"second"})
