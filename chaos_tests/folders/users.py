"""What the seeded users do.

An action is a method that returns a description of what it did, or "" if it does not apply. It needs no
bookkeeping: it changes files within `_changing`, which tells the ledger. `THEMES` groups the actions, and a run uses
only a few themes, so that their actions meet (swarm testing, Groce et al., ISSTA 2012).
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import time
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from chaos_tests.folders import disks
from chaos_tests.folders.checks import is_within, selected_paths
from chaos_tests.folders.ledger import Ledger, file_number, is_recoverable
from chaos_tests.folders.product import Installation, Rejected
from chaos_tests.folders.workstation import GROUP, SHARE, Workstation
from chaos_tests.small_disks import fill

IGNORE_FILE: Final = ".trimaranignore"
IGNORED: Final = "node_modules"
# It is in the path of each private or purged file. Only the steps of their themes touch such paths, because an edit
# would make a secret unrecognizable, and a move into an ignored directory would be a deletion.
SECRET_TAG: Final = "mine"
NAMES: Final = ("notes", "plan", "raw", "draft", "2026 data", "photos", "v1", "v2")
ODD_NAMES: Final = (
    *(unicodedata.normalize(form, "Gehälter") for form in ("NFC", "NFD")),
    "NOTES",
    "tab\there",
    "two\nlines",
    os.fsdecode(b"caf\xe9"),
    "back\\slash",
    "what? [1]",
    "long" * 60,
    ".env",
    "team.kdbx",
    ".vscode",
)


class Users:
    def __init__(self, rng: random.Random, devices: Sequence[Workstation], ledger: Ledger) -> None:
        self._rng, self._devices, self._ledger = rng, devices, ledger
        self._recent: list[str] = []  # People return to the places where they have just worked.

    # --- choices --------------------------------------------------------------------------------

    def _pick(self, device: Workstation, test: Callable[[os.DirEntry[str]], bool]) -> Path:
        """Return an entry of the folder that passes a test. Raises `FileNotFoundError` if there is none."""
        paths = [
            _relative(device, entry.path)
            for entry in disks.walk(device.folder)
            if test(entry) and not entry.name.startswith(IGNORE_FILE) and f"/{IGNORED}" not in entry.path
        ]
        paths = [path for path in paths if SECRET_TAG not in path]
        if not paths:
            raise FileNotFoundError
        nearby = [path for path in paths if path.split("/")[0] in self._recent[-2:]]
        path = self._rng.choice(nearby if nearby and self._rng.random() < 0.6 else paths)
        self._recent.append(path.split("/")[0])
        return device.folder / path

    def _any(self, device: Workstation) -> Path:
        """Return a file, a directory or a link, each with the same probability."""
        return self._pick(device, self._rng.choice((_is_file, _is_directory, os.DirEntry.is_symlink)))

    def _new_path(self, device: Workstation, names: Sequence[str] = NAMES) -> Path:
        """Return an unused path. Raises `OSError`."""
        parent = device.folder if self._rng.random() < 0.3 else self._pick(device, _is_directory)
        path = parent / self._rng.choice(names)
        if os.path.lexists(path):
            raise FileExistsError
        self._recent.append(_relative(device, path).split("/")[0])
        return path

    # --- changes to the disk --------------------------------------------------------------------

    @contextmanager
    def _changing(self, device: Workstation) -> Iterator[None]:
        if device.mode != "two-way":
            raise PermissionError("users change only two-way folders")
        with device.installation.suspended():
            before = device.own_files()
            try:
                yield
            finally:
                self._ledger.record_change(device.name, before, device.own_files())
                self._ledger.record_paths(disks.read_tree(device.folder))

    def _write(self, path: Path, content: bytes) -> None:
        """Write a file in place. If the disk is full, raise `OSError` and change nothing."""
        if shutil.disk_usage(path.parent).free < len(content) + 4096:
            raise OSError("the disk is full")
        path.write_bytes(content)

    def _populate(self, directory: Path, files: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for number in range(files):
            self._write(directory / f"doc{number}.txt", self._ledger.new_content())

    def create_project(self, device: Workstation) -> None:
        with self._changing(device):
            for directory in ("", "notes", "raw", "raw/v1", "photos"):
                self._populate(device.folder / directory, 3)
            self._write(device.folder / IGNORE_FILE, self._ledger.new_text(f"{IGNORED}/\n"))

    def create(self, device: Workstation, names: Sequence[str] = NAMES, extra_bytes: int = 0) -> str:
        with self._changing(device):
            path = self._new_path(device, names)
            self._write(path, self._ledger.new_content(extra_bytes=extra_bytes))
        return f"creates {show(device, path)}"

    def create_directory(self, device: Workstation) -> str:
        with self._changing(device):
            path, files = self._new_path(device), self._rng.choice((1, 2, 12))
            self._populate(path, files)
        return f"creates {show(device, path)} with {files} files"

    def edit(self, device: Workstation) -> str:
        with self._changing(device):
            path = self._pick(device, _is_file)
            content = self._ledger.new_content(file_number(path.read_bytes()))
            if self._rng.random() < 0.5:
                self._write(path, content)
                return f"edits {show(device, path)} in place"
            self._write(path.with_name("saving"), content)
            path.with_name("saving").replace(path)
        return f"edits {show(device, path)} by replacing it"

    def overwrite_unseen(self, device: Workstation) -> str:
        """Publish a new file and overwrite it, while all other devices are stopped."""
        for other in self._devices:
            if other is not device:
                self.stop(other)
        number = None
        for _ in range(2):
            with self._changing(device):
                content = self._ledger.new_content(number)
                self._write(device.folder / "unseen", content)
            number = file_number(content)
            with suppress(Rejected):  # For example, a question is open.
                device.installation.run("sync", "wait", "--timeout", "10s")
        return "saves a file twice, while the other devices are stopped"

    def edit_after_a_break(self, device: Workstation) -> str:
        """Edit a file once the scans that follow any activity are over."""
        if device.mode != "two-way":
            return ""
        time.sleep(1.2)
        return f"{self.edit(device)}, after a break"

    def delete(self, device: Workstation) -> str:
        with self._changing(device):
            path = self._any(device)
            disks.remove(path)
        return f"deletes {show(device, path)}"

    def delete_everything(self, device: Workstation) -> str:
        if self._rng.random() < 0.7:
            return ""
        with self._changing(device):
            for path in sorted(device.folder.glob("[!.]*")):
                if not disks.mount_points(path):
                    disks.remove(path)
        return "deletes everything but hidden entries and mounts"

    def move(self, device: Workstation, names: Sequence[str] = NAMES) -> str:
        with self._changing(device):
            source, target = self._any(device), self._new_path(device, names)
            source.rename(target)
        return f"moves {show(device, source)} to {show(device, target)}"

    def create_odd_name(self, device: Workstation) -> str:
        return self.create(device, ODD_NAMES)

    def move_to_odd_name(self, device: Workstation) -> str:
        return self.move(device, ODD_NAMES)

    def link(self, device: Workstation) -> str:
        with self._changing(device):
            inside = (self._pick(device, _is_directory), self._any(device))
            path = self._new_path(device, ("latest", "current", "shortcut"))
            target = self._rng.choice((*inside, *inside, device.folder, device.folder.parent))
            path.symlink_to(os.path.relpath(target, path.parent))
        return f"links {show(device, path)} to {str(path.readlink())!a}"

    def unlink(self, device: Workstation) -> str:
        with self._changing(device):
            path = self._pick(device, os.DirEntry.is_symlink)
            path.unlink()
        return f"deletes the link {show(device, path)}"

    def link_packages(self, device: Workstation) -> str:
        """Create a workspace in which each package links to the three before it."""
        with self._changing(device):
            top, count = self._new_path(device), self._rng.choice((3, 6, 26))
            inner = self._rng.choice((IGNORED, "uses"))
            for number in range(count):
                self._populate(top / f"p{number}", 1)
                for used in range(max(0, number - 3), number):
                    (top / f"p{number}" / inner).mkdir(exist_ok=True)
                    (top / f"p{number}" / inner / f"p{used}").symlink_to(f"../../p{used}")
        return f"creates {count} packages in {show(device, top)}, with links in {inner}"

    def restrict(self, device: Workstation) -> str:
        with self._changing(device):
            path = self._pick(device, self._rng.choice((_is_file, _is_directory, _is_directory)))
            mode = self._rng.choice((0o000, 0o300, 0o444, 0o555) if path.is_dir() else (0o000, 0o444))
            path.chmod(mode)
        return f"sets the mode of {show(device, path)} to {mode:03o}"

    def bring_unreadable_directory(self, device: Workstation) -> str:
        """Create a directory as a container that runs as another user does."""
        with self._changing(device):
            path = self._new_path(device)
            self._populate(path / "out", 2)
            path.chmod(0)
        return f"creates {show(device, path)} with the mode 000"

    def permit(self, device: Workstation) -> str:
        with self._changing(device):
            restricted = [entry for entry in disks.walk(device.disk / "documents") if _is_restricted(entry)]
            for entry in restricted:
                Path(entry).chmod(0o755 if entry.is_dir() else 0o644)
        return "restores all permissions" if restricted else ""

    def mount(self, device: Workstation) -> str:
        """Mount a directory of the same disk, or another disk, at a new or an existing directory."""
        with self._changing(device):
            is_new, is_other_disk = self._rng.random() < 0.5, self._rng.random() < 0.4
            path = self._new_path(device) if is_new else self._pick(device, _is_directory)
            drive = device.new_drive()
            if is_other_disk:
                disks.mount_tmpfs(drive, 4 << 20)
            self._populate(drive, self._rng.choice((0, 2, 2)))
            path.mkdir(exist_ok=True)
            disks.bind(drive, path)
        source = "another disk" if is_other_disk else "a directory of the same disk"
        return f"mounts {source} at the {'new' if is_new else 'existing'} directory {show(device, path)}"

    def unmount(self, device: Workstation) -> str:
        with self._changing(device):
            inner = [path for path in disks.mount_points(device.folder) if path != device.folder]
            if inner:
                disks.unmount(inner[-1])
        return f"unmounts {show(device, inner[-1])}" if inner else ""

    def unplug_drive(self, device: Workstation) -> str:
        if disks.mount_points(device.folder) != [device.folder]:
            return ""
        with self._changing(device):
            disks.unmount(device.folder)
        return "unplugs the drive of the folder"

    def plug_in_drive(self, device: Workstation) -> str:
        if device.folder_drive is None or disks.mount_points(device.folder):
            return ""
        with self._changing(device):
            disks.bind(device.folder_drive, device.folder)
        return "plugs in the drive of the folder"

    def create_large_file(self, device: Workstation) -> str:
        extra_bytes = self._rng.choice((300_000, 1_500_000))
        return f"{self.create(device, extra_bytes=extra_bytes)} with {extra_bytes // 1000} kB"

    def fill_disk(self, device: Workstation) -> str:
        if not device.has_small_disk or device.filler.exists():
            return ""
        fill(device.filler)
        free_bytes = self._rng.choice((0, 0, 20_000))
        os.truncate(device.filler, max(0, device.filler.stat().st_size - free_bytes))
        return f"fills the disk up to {free_bytes} free bytes"

    def free_disk(self, device: Workstation) -> str:
        device.filler.unlink()
        return "frees the disk"

    def limit_watches(self, device: Workstation) -> str:
        """Set the number of inotify watches that the daemons have together, in the run's own user namespace."""
        watches = self._rng.choice((0, 8, 16, 10_000))
        Path("/proc/sys/user/max_inotify_watches").write_text(str(watches))
        return f"limits all devices to {watches} inotify watches"

    def rename_folder(self, device: Workstation) -> str:
        """Rename the synced folder or its parent, without telling the product."""
        with self._changing(device):
            old = self._rng.choice((device.folder, device.folder.parent))
            new = old.rename(old.with_name(f"{old.name}+"))
            device.folder = new / device.folder.relative_to(old)
        return f"renames {old.relative_to(device.disk)} to {new.name}"

    def delete_download(self, device: Workstation) -> str:
        """Delete all or part of the download. That destroys only what no other disk has."""
        entries = [Path(entry) for entry in disks.walk(device.downloads / "work") if _is_directory(entry)]
        path = self._rng.choice([device.downloads / "work", *self._rng.sample(entries, min(1, len(entries)))])
        with device.installation.suspended():
            contents = disks.read_files(path, with_metadata=True)
            shutil.rmtree(path)
            stored = {content for holder in self._devices for content in holder.all_files()}
        self._ledger.must_survive -= {content for content in contents if not is_recoverable(content, stored)}
        return f"deletes {str(path.relative_to(device.disk))!a}"

    # --- commands -------------------------------------------------------------------------------

    def enrol(self, installation: Installation) -> None:
        """Start a new installation, and make it a member. The first one creates the group."""
        admin = self._devices[0].installation
        installation.run("register", installation.name)
        installation.start()
        if installation is admin:
            admin.run("group", "create", GROUP)
        else:
            installation.run("group", "join", GROUP)
            admin.run("member", "accept", GROUP, installation.name)

    def add_folder(self, device: Workstation) -> None:
        device.installation.run("sync", "add", SHARE, str(device.folder), "--mode", device.mode, "--yes")

    def stop(self, device: Workstation) -> str:
        if not device.installation.is_running:
            return ""
        number = self._rng.choice((signal.SIGTERM, signal.SIGKILL))
        device.installation.stop(number)
        return f"stops the daemon with {number.name}"

    def start(self, device: Workstation) -> str:
        if device.installation.is_running:
            return ""
        device.installation.start()
        return "starts the daemon"

    def restart(self, device: Workstation) -> str:
        return f"{self.stop(device)}, and {self.start(device)}".removeprefix(", and ")

    def switch_installation(self, device: Workstation) -> str:
        """Use the folder with the other of two installations, as after carrying a drive or with dual boot."""
        if (
            device is self._devices[0]
            or device.mode != "two-way"
            or not self._devices[0].installation.is_running
        ):
            return ""
        self.stop(device)
        device.installation, device.other_installation = device.other_installation, device.installation
        device.status = {}
        if device.installation.home.exists():
            device.installation.start()
        else:
            self.enrol(device.installation)
        if not device.installation.run("sync", "list"):
            self.add_folder(device)
        return f"switches to the installation {device.installation.name}"

    def download(self, device: Workstation) -> str:
        """Run `get`. Without a synced folder, the daemon may then exit, as one that started on demand does."""
        if device.mode and self._rng.random() < 0.85:  # Few people download what they already sync.
            return ""
        self.start(device)
        device.installation.run("get", SHARE, "--output", str(device.downloads), "--replace")
        if device.mode or self._rng.random() < 0.3:
            return "downloads the share"
        device.installation.stop(signal.SIGTERM)
        return "downloads the share, and stops the daemon"

    def move_folder(self, device: Workstation) -> str:
        if not _syncs(device):
            return ""
        target = device.folder.with_name(f"{device.folder.name}+")
        device.installation.run("sync", "move", SHARE, str(target))
        device.folder, device.status["folder"] = target, str(target)
        return f"runs sync move to {target.name}"

    def follow_folder(self, device: Workstation) -> str:
        if not _syncs(device) or device.status["folder"] == str(device.folder):
            return ""
        device.installation.run("sync", "move", SHARE, str(device.folder))
        device.status["folder"] = str(device.folder)
        return "runs sync move to the folder's new path"

    def deselect(self, device: Workstation) -> str:
        if not _syncs(device):
            return ""
        path = _relative(
            device, self._pick(device, self._rng.choice((_is_file, _is_directory, _is_directory)))
        )
        if not path.isprintable():
            return ""
        device.installation.click("sync.select", shared=SHARE, path=device.status["folder"], remove=[path])
        return f"deselects {path!a}"

    def save_in_deselected_place(self, device: Workstation) -> str:
        if not device.status.get("exclude"):
            return ""
        with self._changing(device):
            directory = device.folder / self._rng.choice(selected_paths(device.status["exclude"]))
            path = directory / self._rng.choice(NAMES)
            if directory.resolve() != directory or os.path.lexists(path):
                return ""
            directory.mkdir(exist_ok=True)
            self._write(path, self._ledger.new_content())
        return f"creates {show(device, path)}, which is deselected"

    def include_only(self, device: Workstation) -> str:
        if not _syncs(device):
            return ""
        name = self._rng.choice(("notes", "raw", "photos"))
        device.installation.run("sync", "add", SHARE, "--include", f"/{name}", "--yes")
        return f"adds --include /{name}"

    def select_everything(self, device: Workstation) -> str:
        if not _syncs(device) or not (device.status["exclude"] or device.status["include"]):
            return ""
        if paths := selected_paths(device.status["exclude"]):
            device.installation.click("sync.select", shared=SHARE, path=device.status["folder"], add=paths)
        if device.status["include"]:
            device.installation.run("sync", "add", SHARE, "--reset", "include", "--yes")
        return "selects everything"

    def pause(self, device: Workstation) -> str:
        if not _syncs(device):
            return ""
        device.installation.run("sync", "pause", SHARE)
        device.status["sync_state"] = "paused"
        return "pauses"

    def resume(self, device: Workstation) -> str:
        if not _syncs(device) or device.status["sync_state"] != "paused":
            return ""
        device.installation.run("sync", "resume", SHARE)
        return "resumes"

    def answer(self, device: Workstation) -> str:
        if not _syncs(device) or not device.status["questions"]:
            return ""
        question = device.status["questions"].pop()
        answers = question["answers"].keys() - {"ignore"}
        if question["kind"] == "git-ignored" or ("share" in answers and self._names_secret(device, question)):
            if self._rng.random() < 0.5:
                return ""  # The question stays open.
            answers = {"ignore"}
        answer = self._rng.choice(sorted(answers))
        device.installation.run("sync", "answer", SHARE, answer, "--question", question["id"])
        return f"answers {answer} to {question['kind']} about {[_relative(device, path) for path in question['paths'][:5]]}"

    def _names_secret(self, device: Workstation, question: Mapping[str, Any]) -> bool:
        """Whether "share" would be consent to publish a secret. To sync a working tree is none."""
        if question["kind"] == "git-tree":
            return False
        contents = {secret.content for secret in self._ledger.secrets}
        files = disks.read_tree(device.folder).items()
        paths = (f"{device.folder}/{path}" for path, content in files if content in contents)
        return any(is_within(path, question["paths"]) for path in paths)

    def wait_for_sync(self, device: Workstation) -> str:
        if not _syncs(device) or self._rng.random() < 0.5:
            return ""
        device.installation.run("sync", "wait", "--timeout", "2s")
        return "waits for sync"


def _syncs(device: Workstation) -> bool:
    return bool(device.status) and device.installation.is_running


def _relative(device: Workstation, path: str | Path) -> str:
    return os.path.relpath(path, device.folder)


def show(device: Workstation, path: Path) -> str:
    return ascii(_relative(device, path))


def _is_file(entry: os.DirEntry[str]) -> bool:
    return entry.is_file(follow_symlinks=False)


def _is_directory(entry: os.DirEntry[str]) -> bool:
    return entry.is_dir(follow_symlinks=False)


def _is_restricted(entry: os.DirEntry[str]) -> bool:
    needed = 0o700 if _is_directory(entry) else 0o600
    return entry.stat(follow_symlinks=False).st_mode & needed != needed


type Action = Callable[[Users, Workstation], str]

EVERYDAY: Final[tuple[Action, ...]] = (
    Users.create,
    Users.create_directory,
    Users.edit,
    Users.edit_after_a_break,
    Users.edit_after_a_break,
    Users.delete,
    Users.move,
    Users.restart,
    Users.wait_for_sync,
)
THEMES: Final[dict[str, tuple[Action, ...]]] = {
    "links": (Users.link, Users.link, Users.unlink, Users.unlink, Users.link_packages),
    "mounts": (Users.mount, Users.unmount),
    "drives": (Users.unplug_drive, Users.plug_in_drive, Users.plug_in_drive),
    "permissions": (Users.restrict, Users.bring_unreadable_directory, Users.permit),
    "names": (Users.create_odd_name, Users.move_to_odd_name),
    "small-disks": (Users.create_large_file, Users.fill_disk, Users.free_disk),
    "moved-folders": (Users.rename_folder, Users.follow_folder, Users.follow_folder, Users.move_folder),
    "selections": (
        Users.deselect,
        Users.save_in_deselected_place,
        Users.include_only,
        Users.select_everything,
    ),
    "downloads": (Users.download, Users.delete_download, Users.delete_download, Users.deselect),
    "installations": (Users.switch_installation,),
    "outages": (Users.stop, Users.start, Users.pause, Users.resume),
    "watch-limit": (Users.limit_watches, Users.create_directory),
    "accidents": (Users.delete_everything, Users.create_directory),
}
# At the end of a run, each of these is repeated until it no longer applies.
REPAIRS: Final[tuple[Action, ...]] = (
    Users.unmount,
    Users.plug_in_drive,
    Users.permit,
    Users.free_disk,
    Users.start,
    Users.follow_folder,
    Users.resume,
)
