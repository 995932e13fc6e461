"""The scanner: which files of a folder are shared, and what it says about the others."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from peer.storage.scanner import scan
from trimaran.errors import Exit, TrimaranError


def write(root: Path, *names: str, data: bytes = b"x") -> Path:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


def shared(root: Path, *exclude: str, takes_secrets: bool = False) -> list[str]:
    return [entry.path for entry in scan(root, "sha256", exclude, takes_secrets=takes_secrets).layout.files]


def test_what_editors_and_systems_leave_behind_is_left_out(tmp_path: Path) -> None:
    root = write(
        tmp_path / "photos", "a.jpg", ".DS_Store", "Thumbs.db", ".~lock.plan.odt#", "day1/.a.txt.swp", "Icon\r", "plan.txt~"
    )  # fmt: skip
    assert shared(root) == ["a.jpg"]
    found = scan(root, "sha256")
    assert found.left_out == 6
    assert found.layout.empty_folders == ("day1",)
    assert shared(root, "!Thumbs.db") == ["Thumbs.db", "a.jpg"]


def test_patterns_exclude_files_as_in_gitignore(tmp_path: Path) -> None:
    root = write(tmp_path / "code", "main.c", "main.o", "build/out", "src/build/out", "keep.o", "doc/build")
    assert shared(root, "*.o", "!keep.o", "/build/") == ["doc/build", "keep.o", "main.c", "src/build/out"]


def test_all_names_that_cannot_be_shared_are_listed_at_once(tmp_path: Path) -> None:
    root = write(tmp_path / "linux", "aux.c", "xt_DSCP.c", "xt_dscp.c", "fine.c", "Sleep...", "в пути\\x2d")
    (root / "lib64").symlink_to(tmp_path)
    with pytest.raises(TrimaranError) as refused:
        scan(root, "sha256")
    assert refused.value.exit_code is Exit.USAGE
    named = "\n".join(refused.value.details)
    for name in ("aux.c", "xt_dscp.c", "Sleep...", "lib64", "в пути"):
        assert name in named
    assert "fine.c" not in named
    proposed = shlex.split(refused.value.hint.partition("add: ")[2])
    assert shared(root, *(option.removeprefix("--exclude=") for option in proposed)) == [
        "fine.c",
        "xt_DSCP.c",
    ]


def test_secrets_are_named_and_need_consent(tmp_path: Path) -> None:
    key = b"-----BEGIN OPENSSH PRIVATE KEY-----\nabc"
    root = write(
        tmp_path / "project", "main.py", ".env", ".env.example", ".ssh/id_ed25519", ".git/config", "talk.key"
    )
    write(root, "server.pem", data=key)
    write(root, "private.txt")
    (root / "private.txt").chmod(0o600)
    with pytest.raises(TrimaranError) as refused:
        scan(root, "sha256")
    assert refused.value.code == "secrets"
    assert set(refused.value.details) == {
        "'.env'", "'.git/'", "'.ssh/'", "'.ssh/id_ed25519'", "'private.txt'", "'server.pem'"
    }  # fmt: skip
    assert len(shared(root, takes_secrets=True)) == 8
    assert shared(root, ".*", "*.pem", "private.txt") == ["main.py", "talk.key"]


def test_names_in_messages_can_be_read(tmp_path: Path) -> None:
    with pytest.raises(TrimaranError, match="日本/夏休み"):
        scan(write(tmp_path / "日本", "夏休み/nul", "夏休み/ok"), "sha256")
    with pytest.raises(TrimaranError, match=r"a\\x1bb"):
        scan(write(tmp_path / "odd", "a\x1bb"), "sha256")
