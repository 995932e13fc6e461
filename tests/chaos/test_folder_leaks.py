"""The folder campaign finds private and withdrawn content wherever a device may store it."""

from __future__ import annotations

import lzma
import sqlite3
import zlib
from collections.abc import Callable
from compression import zstd
from contextlib import closing
from pathlib import Path

import pytest

from chaos_tests.folders.audit import check_disks, check_version
from chaos_tests.folders.leaks import Secret
from chaos_tests.folders.ledger import Ledger
from chaos_tests.folders.private_users import EXTRA_BYTES
from chaos_tests.folders.violation import Violation

FORMS: dict[str, Callable[[bytes], bytes]] = {
    "whole": bytes,
    "first-chunk": lambda content: content[: len(content) // 4],
    "inner-chunk": lambda content: content[len(content) // 2 : len(content) * 3 // 4],
    "in-a-pack": lambda content: b"before" + content + b"after",
    "zlib": zlib.compress,
    "zstd": zstd.compress,
    "lzma": lambda content: lzma.compress(content, preset=0),
}


def private(ledger: Ledger, extra_bytes: int = min(EXTRA_BYTES)) -> Secret:
    return Secret("private", ledger.new_content(extra_bytes=extra_bytes), "it is Ana's", frozenset(["ana"]))


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("extra_bytes", sorted(set(EXTRA_BYTES)))
def test_a_secret_is_found_in_any_form(tmp_path: Path, form: str, extra_bytes: int) -> None:
    secret = private(Ledger(), extra_bytes)
    (trash := tmp_path / "work/.trimaran/trash").mkdir(parents=True)
    (trash / "blob").write_bytes(FORMS[form](secret.content))
    check_disks([secret], {"ana": [tmp_path]})
    with pytest.raises(Violation, match=r"^private: it is Ana's, but ben has it in .*trash/blob"):
        check_disks([secret], {"ana": [tmp_path], "ben": [tmp_path / "absent", tmp_path]})


def test_a_secret_is_found_in_a_database(tmp_path: Path) -> None:
    secret = private(Ledger(), max(EXTRA_BYTES))
    with closing(sqlite3.connect(tmp_path / "state.db")) as database, database:
        database.execute("CREATE TABLE chunks AS SELECT ? AS data", [secret.content])
    with pytest.raises(Violation, match=r"state\.db"):
        check_disks([secret], {"ben": [tmp_path]})


def test_another_state_of_the_same_file_is_no_leak(tmp_path: Path) -> None:
    secret = private(ledger := Ledger())
    (tmp_path / "file").write_bytes(ledger.new_content(0, min(EXTRA_BYTES)))
    check_disks([secret], {"ben": [tmp_path]})


def test_only_those_who_had_withdrawn_content_may_keep_it(tmp_path: Path) -> None:
    secret = Secret("withdrawn", Ledger().new_content(), "it was purged", frozenset(["ana", "ben"]))
    (tmp_path / "passwords").write_bytes(secret.content)
    check_disks([secret], {"ana": [tmp_path], "ben": [tmp_path]})
    with pytest.raises(Violation, match=r"^withdrawn: .* dan has it"):
        check_disks([secret], {"ben": [tmp_path], "dan": [tmp_path]})


def test_no_version_may_list_a_secret() -> None:
    secret = private(Ledger())
    check_version([secret], 7, {len(secret.content) + 1: "other"})
    with pytest.raises(Violation, match="version 7 lists it as 'renamed'"):
        check_version([secret], 7, {len(secret.content): "renamed"})


def test_each_save_has_its_own_size() -> None:
    ledger = Ledger()
    texts = [ledger.new_text("x" * 100, encoding) for encoding in ("utf-8", "utf-16") * 10]
    contents = [*texts, *(ledger.new_content() for _ in range(200))]
    assert len(set(map(len, contents))) == len(contents)
