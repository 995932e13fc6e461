"""How exceptions are converted to error messages and exit codes."""

from __future__ import annotations

import errno
from pathlib import Path

import orjson
import pytest

from cluster.node.errors import StorageError
from peer.errors import as_sentence
from trimaran.errors import Exit, TrimaranError
from trimaran_cli.cli import main as front


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("the name is taken", "The name is taken."),
        ("'ana' is no member", "'ana' is no member."),
        ("https://host:1 is not encrypted", "https://host:1 is not encrypted."),
        (
            "nothing was changed; see `trimaran x`, and go on",
            "Nothing was changed; see `trimaran x`, and go on.",
        ),
        ("this is not made by `trimaran tracker invite`", "This is not made by `trimaran tracker invite`."),
        ("See all groups: trimaran group list", "See all groups: trimaran group list"),
        ("", ""),
    ],
)
def test_messages_are_sentences(text: str, expected: str) -> None:
    assert as_sentence(text) == expected


def test_unexpected_error_writes_a_crash_log_instead_of_a_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def broken(_argv: list[str]) -> int:
        raise ZeroDivisionError("by a test")

    monkeypatch.setattr(front, "_run", broken)
    assert front.dispatch(["transfer", "list", "--home", str(tmp_path)]) == Exit.UNEXPECTED
    printed = capsys.readouterr()
    (log,) = tmp_path.glob("crash-*.log")
    assert "ZeroDivisionError: by a test" in log.read_text()
    assert str(log) in printed.err
    assert "Traceback" not in printed.err + printed.out
    assert "It may have taken effect" in printed.err


@pytest.mark.parametrize(
    ("command", "may_take_effect"),
    [("status", False), ("sync list", False), ("get crew/a", False), ("rm list", True), ("sync pause", True)],
)
def test_only_an_interrupted_change_may_have_taken_effect(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
    may_take_effect: bool,
) -> None:
    def interrupted(_argv: list[str]) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(front, "_run", interrupted)
    assert front.dispatch([*command.split(), "--home", str(tmp_path)]) == Exit.INTERRUPTED
    assert ("may have taken effect" in capsys.readouterr().err) == may_take_effect


@pytest.mark.parametrize(
    ("error", "exit_code", "code"),
    [
        (KeyboardInterrupt(), Exit.INTERRUPTED, "interrupted"),
        (OSError(28, "No space left on device"), Exit.NO_SPACE, "no-space"),
        (FileNotFoundError(2, "No such file", "x"), Exit.NOT_FOUND, "no-such-path"),
        (PermissionError(13, "Permission denied", "x"), Exit.DENIED, "no-permission"),
        (OSError(98, "Address already in use"), Exit.CONFLICT, "address-in-use"),
        (StorageError("the log is damaged"), Exit.INTEGRITY, "node-storage"),
        (UnicodeEncodeError("utf-8", "x\udcff", 1, 2, "surrogates not allowed"), Exit.USAGE, "not-utf8"),
        (
            ExceptionGroup(
                "several",
                [
                    ValueError("x"),
                    ExceptionGroup("y", [TrimaranError("z", exit_code=Exit.INTEGRITY, code="i")]),
                ],
            ),
            Exit.INTEGRITY,
            "i",
        ),
    ],
)
def test_each_exception_has_its_exit_code(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: BaseException,
    exit_code: Exit,
    code: str,
) -> None:
    def failing(_argv: list[str]) -> int:
        raise error

    monkeypatch.setattr(front, "_run", failing)
    assert front.dispatch(["transfer", "list", "--json", "--home", str(tmp_path)]) == exit_code
    assert orjson.loads(capsys.readouterr().err)["error"]["code"] == code


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["share", __file__, "--wait", "--timeout", "15"], "is not a time for --timeout."),
        (["invite", "create", "crew", "--expires", "15"], "is not a time for --expires."),
        (["cluster", "remove", "n1"], "Run this on a device with a tracker."),
    ],
)
def test_error_message_fits_the_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: list[str], said: str
) -> None:
    assert front.dispatch([*words, "--home", str(tmp_path)]) == Exit.USAGE
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    "number",
    [
        errno.ENOENT,
        errno.ENOSPC,
        errno.EACCES,
        errno.EFBIG,
        errno.EMFILE,
        errno.EIO,
        errno.ELOOP,
        errno.EISDIR,
    ],
)
@pytest.mark.parametrize("paths", [(), ("/a/source",), ("/a/source", None, "/a/target")])
def test_an_error_of_the_system_names_its_paths_or_quotes_the_system(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    number: int,
    paths: tuple[str | None, ...],
) -> None:
    def failing(_argv: list[str]) -> int:
        raise OSError(number, "What the system said", *paths)

    monkeypatch.setattr(front, "_run", failing)
    front.dispatch(["transfer", "list", "--json", "--home", str(tmp_path)])
    error = orjson.loads(capsys.readouterr().err)["error"]
    assert error["code"] != "unexpected"
    for expected in filter(None, paths or ["What the system said"]):
        assert expected in error["message"]
