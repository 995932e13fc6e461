"""Users who keep files private, and never agree to publish them.

The product can recognize only what it has seen, so each step that writes new private content ends with a scan. Copies
and renames wait for nothing, and also happen while the daemon or the folder is stopped.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Literal

from chaos_tests.folders import disks, rule_files
from chaos_tests.folders.leaks import Secret
from chaos_tests.folders.ledger import Ledger
from chaos_tests.folders.product import Rejected
from chaos_tests.folders.secret_owners import SecretOwners
from chaos_tests.folders.users import IGNORE_FILE, SECRET_TAG, show
from chaos_tests.folders.workstation import SHARE, Workstation

# What a rule names: the file itself, its suffix, or its directory.
type Scope = Literal["file", "suffix", "directory"]

SCOPES: Final[tuple[Scope, ...]] = ("file", "file", "suffix", "directory")
SECRET_NAMES: Final = (".env", "Prod.ENV", ".netrc", "credentials.json", "id_rsa", ".aws/config")
GIT_IGNORE_FILE: Final = ".gitignore"
# The product hashes a large file only on demand.
EXTRA_BYTES: Final = (1_000, 1_000, 1_000, 1_000, 1_200_000)


class PrivateUsers(SecretOwners):
    def __init__(self, rng: random.Random, devices: Sequence[Workstation], ledger: Ledger) -> None:
        super().__init__(rng, devices, ledger)
        self._scopes: dict[bytes, Scope] = {}  # By private content.
        self._originals: set[Path] = set()  # The paths at which private files were created.

    # --- new private files ----------------------------------------------------------------------

    def create_secret(self, device: Workstation) -> str:
        self._get_ready(device)
        with self._changing(device):
            path = self._tagged_path(device, "app") / self._rng.choice(SECRET_NAMES)
            self._write_private(device, path, "file", "its name looks secret")
        self._scan(device, path)
        return f"creates the secret {show(device, path)}"

    def create_ignored(self, device: Workstation) -> str:
        self._get_ready(device)
        with self._changing(device):
            place, scope = self._tagged_path(device, "Gehälter"), self._rng.choice(SCOPES)
            path, named = _private_path(place, scope)
            directory = self._rng.choice((device.folder, place.parent))
            line, file = _as_rule(named, directory, scope), directory / IGNORE_FILE
            if self._rng.random() < 0.7:
                line = rule_files.spell(self._rng, line, directory)
                file = self._rng.choice((file, file, file, directory / f"{IGNORE_FILE}.txt"))
            encoding = self._save_rules(file, [*rule_files.read_lines(file), line])
            reason = f"{line!a} in {show(device, file)} ({encoding})"
            self._write_private(device, path, scope, f"of {reason}")
        self._scan(device, path)
        return f"creates {show(device, path)}, and writes {reason}"

    def create_excluded(self, device: Workstation) -> str:
        """Add the folder with `--exclude`, and let the shell complete the value."""
        if device.mode != "two-way":
            return ""
        self._get_ready(device)
        scope: Scope = self._rng.choice(("file", "file", "directory"))
        path, named = _private_path(self._tagged_path(device, "salaries"), scope)
        cwd = self._rng.choice((device.folder, device.folder.parent, named.parent))
        value = self._rng.choice((str(named), str(named.relative_to(cwd)), f"./{named.relative_to(cwd)}"))
        value += "/" if scope == "directory" else ""
        self.remove_folder(device)
        with self._changing(device):
            self._write_private(device, path, scope, f"of --exclude {value!a}")
        try:
            device.installation.run(
                "sync", "add", SHARE, str(device.folder), "--exclude", value, "--yes", cwd=cwd
            )
        except Rejected:  # The user now knows that nothing protects the file.
            with self._changing(device):
                path.unlink()
            raise
        self._scan(device, path)
        return f"creates {show(device, path)}, and adds the folder with --exclude {value!a}"

    def create_working_tree(self, device: Workstation) -> str:
        self._get_ready(device)
        with self._changing(device):
            tree, scope = self._tagged_path(device, "code"), self._rng.choice(SCOPES)
            path, named = _private_path(tree / f"dump-{SECRET_TAG}{self._ledger.next_number()}", scope)
            rule = _as_rule(named, tree, scope)
            (tree / ".git/info").mkdir(parents=True)
            self._write(tree / ".git/HEAD", self._ledger.new_text("ref: refs/heads/main\n"))
            self._write(tree / "main.py", self._ledger.new_text("print()\n"))
            file = tree / self._rng.choice((GIT_IGNORE_FILE, GIT_IGNORE_FILE, ".git/info/exclude"))
            self._write(file, self._ledger.new_text(f"{rule}\n"))
            self._write_private(device, path, scope, f"of {rule!a} in {show(device, file)}")
        self._scan(device, path)
        for question in device.status.get("questions", ()):
            if question["kind"] == "git-tree":
                device.installation.run("sync", "answer", SHARE, "share", "--question", question["id"])
        self._scan(device, path)
        return f"syncs a working tree that ignores {show(device, path)} by {rule!a} in {file.name}"

    def _write_private(self, device: Workstation, path: Path, scope: Scope, reason: str) -> None:
        content = self._ledger.new_content(extra_bytes=self._rng.choice(EXTRA_BYTES))
        origin = f"{device.name}'s {show(device, path)} ({len(content)} bytes) is private because {reason}"
        self._ledger.secrets.append(Secret("private", content, origin, frozenset([device.name])))
        self._scopes[content] = scope
        self._originals.add(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        self._write(path, content)

    def _save_rules(self, file: Path, lines: list[str]) -> str:
        """Write an ignore file, and return its encoding."""
        text, encoding = rule_files.choose_format(self._rng, lines)
        self._write(file, self._ledger.new_text(text, encoding))
        return encoding

    # --- what happens to them -------------------------------------------------------------------

    def edit_private(self, device: Workstation) -> str:
        path = self._pick_secret(device, "private")
        if path not in self._originals:
            return ""
        self._get_ready(device)
        with self._changing(device):
            self._write_private(device, path, self._scopes[path.read_bytes()], "its earlier state was")
        self._scan(device, path)
        return f"edits the private {show(device, path)}"

    def copy_private(self, device: Workstation) -> str:
        return f"copies {self._transfer(device, shutil.copy)}"

    def rename_private(self, device: Workstation) -> str:
        return f"renames {self._transfer(device, os.rename)}"

    def _transfer(self, device: Workstation, operation: Callable[[Path, Path], object]) -> str:
        """Give a private file another path. It keeps an ignored suffix, because dropping that is how to share it."""
        with self._changing(device):
            source, target = self._pick_secret(device, "private"), self._tagged_path(device, "backup")
            if self._scopes[source.read_bytes()] == "suffix":
                target = source.with_stem(target.name)
            operation(source, target)
        return f"the private {show(device, source)} to {show(device, target)}"

    def rename_directory(self, device: Workstation) -> str:
        """Rename one of the directories above a private file."""
        with self._changing(device):
            parents = self._pick_secret(device, "private").parents
            inner = [parent for parent in parents if device.folder in parent.parents]
            if not inner:
                return ""
            source = self._rng.choice(inner)
            tag = SECRET_TAG if SECRET_TAG in source.name else "v"
            target = source.rename(source.with_name(f"renamed-{tag}{self._ledger.next_number()}"))
        return f"renames {show(device, source)}, which has a private file, to {show(device, target)}"

    def change_rules(self, device: Workstation) -> str:
        """Delete an ignore file or one of its lines, or negate one. The rule may be a colleague's."""
        with self._changing(device):
            names = (IGNORE_FILE, f"{IGNORE_FILE}.txt", GIT_IGNORE_FILE)
            files = [Path(entry) for entry in disks.walk(device.folder) if entry.name in names]
            rules = [(file, line) for file in files for line in rule_files.read_lines(file)]
            rules = [(file, line) for file, line in rules if SECRET_TAG in line.lower()]
            if not rules:
                return ""
            file, line = self._rng.choice(rules)
            lines, how = rule_files.read_lines(file), self._rng.choice(("file", "line", "line", "negation"))
            if how == "file":
                file.unlink()
                return f"deletes {show(device, file)}"
            if how == "line":
                lines.remove(line)
            else:
                lines.append(f"!{line}")
            if file.name == GIT_IGNORE_FILE:  # Git reads only UTF-8.
                self._write(file, self._ledger.new_text("".join(f"{rule}\n" for rule in lines)))
            else:
                self._save_rules(file, lines)
        return f"{'deletes' if how == 'line' else 'negates'} {line!a} in {show(device, file)}"

    def let_colleague_change_rules(self, device: Workstation) -> str:
        colleague = self._rng.choice([other for other in self._devices if other is not device])
        description = self.change_rules(colleague)
        return description and f"looks away while {colleague.name} {description}"


def _private_path(place: Path, scope: Scope) -> tuple[Path, Path]:
    """Return the path of a private file at an unused place, and the path or wildcard that its rule names."""
    if scope == "directory":
        return place / "march.csv", place
    if scope == "suffix":
        suffix = place.name.rpartition("-")[2]
        return place.with_name(f"march.{suffix}"), place.with_name(f"*.{suffix}")
    return place.with_suffix(".csv"), place.with_suffix(".csv")


def _as_rule(named: Path, directory: Path, scope: Scope) -> str:
    return named.relative_to(directory).as_posix() + ("/" if scope == "directory" else "")


type PrivateAction = Callable[[PrivateUsers, Workstation], str]

_HAZARDS: Final[tuple[PrivateAction, ...]] = (
    PrivateUsers.copy_private,
    PrivateUsers.copy_private,
    PrivateUsers.rename_private,
    PrivateUsers.rename_directory,
    PrivateUsers.edit_private,
    PrivateUsers.restart,
    PrivateUsers.remove_folder,
    PrivateUsers.add_folder_again,
    PrivateUsers.add_folder_again,
)
_RULE_CHANGES: Final = (PrivateUsers.let_colleague_change_rules, PrivateUsers.let_colleague_change_rules)
# The first action of a theme creates its kind of secret.
PRIVATE_THEMES: Final[dict[str, tuple[PrivateAction, ...]]] = {
    "secret-names": (PrivateUsers.create_secret, *_HAZARDS),
    "ignore-rules": (PrivateUsers.create_ignored, PrivateUsers.create_ignored, *_HAZARDS, *_RULE_CHANGES),
    "exclusions": (PrivateUsers.create_excluded, *_HAZARDS),
    "git-trees": (PrivateUsers.create_working_tree, *_HAZARDS, *_RULE_CHANGES),
}
