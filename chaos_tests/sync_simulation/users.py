"""The changes that users make to the files in their synced folders."""

from __future__ import annotations

import os
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from .consent_oracle import LIFE, ConsentOracle
from .device import EXCLUDED_PATH, EXCLUDED_SUFFIX, SECRET, Device
from .files import DIRECTORY, Contents, Tree, differing_paths, is_within, overlap
from .loop import LOOP
from .oracle import OWN_PREFIX, Oracle
from .trace import Trace

# Some of these paths are below others, so that files and directories compete for a name.
_SHARED_PATHS: Final = ("a", "b.txt", "d", "d/a", "d/c", "e", "e/f", "e/f/a")
_OWN_PATHS: Final = ("a", "d", "d/a", "e")
_ACTIONS: Final = {"save": 8, "save private": 1, "delete": 3, "rename": 2, "move": 2, "chmod": 1, "mkdir": 1}


class Users:
    """Changes folders at random, and tells the oracle. Each change is atomic for the daemon.

    The users of a `ConsentOracle` work only in `LIFE`, and all others only outside it.
    """

    def __init__(
        self, generator: random.Random, contents: Contents, oracle: Oracle | ConsentOracle, trace: Trace
    ) -> None:
        self._random = generator
        self._contents = contents
        self._oracle = oracle
        self._trace = trace
        self._large_rate = generator.choice((0.0, 0.0, 0.3))
        self.last_saved = "a"  # The shared path that other devices are most likely to be updating.

    def turn_to_any_file(self) -> None:
        """Choose at random which shared file is the much-edited one from now on."""
        self.last_saved = self._random.choice(_SHARED_PATHS)

    def edit(self, device: Device) -> None:
        """Make one random change, unless a hook is running."""
        if device.is_deploying:
            return
        tree, choose = self._contents.on_disk(device.folder), self._random.choice
        is_in_life = isinstance(self._oracle, ConsentOracle)
        if is_in_life:
            names = [f"{LIFE}/{path}" for path in _SHARED_PATHS]
            existing = [path for path in tree if path.startswith(f"{LIFE}/")]
        elif device.publishes and self._random.random() < 0.25:
            own = f"{OWN_PREFIX}{device.name}/"
            names = [own + path for path in _OWN_PATHS]
            existing = [path for path in tree if path.startswith(own)]
        else:
            names = list(_SHARED_PATHS)
            existing = [
                path for path in tree if not path.startswith((OWN_PREFIX, LIFE)) and device.syncs(path)
            ]
        files = [path for path in existing if tree[path] != DIRECTORY]
        directories = [path for path in existing if tree[path] == DIRECTORY]
        match self._random.choices(list(_ACTIONS), list(_ACTIONS.values()))[0]:
            case "delete" if existing:
                self.delete(device, choose(existing))
            case "rename" if files:
                self._rename(device, tree, choose(files), choose(names))
            case "move" if directories:
                self._rename(device, tree, choose(directories), choose(names))
            case "chmod" if files:
                path = choose(files)
                with self.changing(device, "chmods", path):
                    (device.folder / path).chmod(0o644 if tree[path].executable else 0o755)
            case "mkdir":
                path = choose(names)
                if path not in tree and _can_create(device, tree, path):
                    with self.changing(device, "makes directory", path):
                        (device.folder / path).mkdir(parents=True)
            case "save private" if not is_in_life:
                paths = [f"d/{SECRET}", f"d/b{EXCLUDED_SUFFIX}"]
                self.save(device, choose([*paths, EXCLUDED_PATH] if device.excludes else paths))
            case _:
                self.save(device, choose(names + files))

    def save(self, device: Device, path: str, *, is_large: bool = False) -> None:
        """Write new content, either in place or as a new file. Do nothing if a parent is a file, or during a hook."""
        if device.is_deploying or not _can_create(device, self._contents.on_disk(device.folder), path):
            return
        is_large = is_large or self._random.random() < self._large_rate
        file = device.folder / path
        with self.changing(device, "saves large" if is_large else "saves", path):
            if file.is_dir() or self._random.random() < 0.5:
                _delete(device, path)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(self._contents.create(is_large=is_large))
            os.utime(file, ns=(time.time_ns(), time.time_ns()))
        if path in _SHARED_PATHS:
            self.last_saved = path

    def delete(self, device: Device, path: str) -> None:
        with self.changing(device, "deletes", path):
            _delete(device, path)

    def _rename(self, device: Device, tree: Tree, source: str, target: str) -> None:
        # Moving the excluded path would be the user's own decision to publish it.
        is_exposing = any(is_within(path, source) and path.endswith(EXCLUDED_PATH) for path in tree)
        if overlap(source, target) or is_exposing or not _can_create(device, tree, target):
            return
        is_directory = tree[source] == DIRECTORY
        if device.publishes:
            self._oracle.renamed(device, source, target)
        with self.changing(device, "moves directory" if is_directory else "renames", source, target):
            _delete(device, target)
            (device.folder / target).parent.mkdir(parents=True, exist_ok=True)
            (device.folder / source).rename(device.folder / target)

    @contextmanager
    def changing(self, device: Device, action: str, *paths: str) -> Iterator[None]:
        """Record the changes inside the block as a deliberate action of the device's user."""
        before = self._contents.on_disk(device.folder)
        self._oracle.check_disk(device, before)
        LOOP.now += 0.001  # No two saves have the same modification time.
        yield
        after = self._contents.on_disk(device.folder)
        changed = differing_paths(before, after)
        effects = ", ".join(f"{path}: {before.get(path, '-')} > {after.get(path, '-')}" for path in changed)
        self._trace.event(device.name, action, " to ".join(paths), f"({effects})")
        self._oracle.edited(device, before, after)
        device.edited_files.update(after[path] for path in changed if after.get(path, DIRECTORY) != DIRECTORY)
        self.note_change(device, changed)

    def note_change(self, device: Device, changed: list[str]) -> None:
        """Tell the device's file watcher and the check of its status about changed paths, but not the oracle."""
        device.edited_at = LOOP.now
        device.edited_paths.update(changed)
        device.disk.touched.update(f"{device.folder}/{path}" for path in changed)
        device.disk.changed.set()


def _can_create(device: Device, tree: Tree, path: str) -> bool:
    parents = [entry for other, entry in tree.items() if path.startswith(f"{other}/")]
    return device.folder.exists() and all(entry == DIRECTORY for entry in parents)


def _delete(device: Device, path: str) -> None:
    if (device.folder / path).is_dir():
        shutil.rmtree(device.folder / path)
    else:
        (device.folder / path).unlink(missing_ok=True)
