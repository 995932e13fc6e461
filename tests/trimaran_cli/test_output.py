"""Printing: sizes, times, tables, errors and progress."""

from __future__ import annotations

import sys

import orjson
import pytest

from trimaran.errors import Exit, TrimaranError
from trimaran.formatting import format_duration, format_rate, format_size, printable
from trimaran.reports import DownloadSource, Progress, State
from trimaran_cli.output import Output, abridged
from trimaran_cli.progress import WAIT_SECONDS_MIN, ProgressDisplay


@pytest.mark.parametrize(
    ("count_bytes", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1 << 30, "1.0 GiB"), (5 << 50, "5120.0 TiB")],
)
def test_sizes(count_bytes: int, text: str) -> None:
    assert format_size(count_bytes) == text
    assert format_rate(count_bytes) == f"{text}/s"


@pytest.mark.parametrize(
    ("seconds", "text"), [(None, "-"), (0.4, "0:00"), (65, "1:05"), (3725, "1:02:05"), (1e9, "-"), (-1, "-")]
)
def test_times(seconds: float | None, text: str) -> None:
    assert format_duration(seconds) == text


def test_names_cannot_control_the_terminal(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    evil = "a\x1b[2Jb\u202ec\r\nd"
    assert printable(evil) == "a\\x1b[2Jb\\u202ec\\r\\nd"
    assert printable("naïve 文件 🚢") == "naïve 文件 🚢"
    Output().table(("NAME", "N"), [(evil, 1), ("[bold]x[/bold]", 20)], empty="-")
    printed = capsysbinary.readouterr().out
    assert b"\x1b" not in printed
    assert b"[bold]x[/bold]" in printed
    assert len(printed.splitlines()) == 3


def test_an_abridged_list_claims_no_total() -> None:
    # The daemon reports only the first hundred of thousands of missing files.
    assert abridged(["a", "b", "c"], 2, "see --json") == ["a", "b", "and more; see --json"]
    assert abridged(["a", "b"], 2, "see --json") == ["a", "b"]


def test_piped_rows_are_not_cut(capsys: pytest.CaptureFixture[str]) -> None:
    Output().table(("A", "B"), [("x" * 300, "y" * 300)], empty="-")
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split() == ["x" * 300, "y" * 300]


def test_piped_rows_are_aligned_without_rich_tables(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "rich.table", None)  # Rich takes seconds for thousands of rows.
    Output().table(("NAME", "SIZE", ""), [("船体.iso", "9 B", "x"), ("a", "10.5 KiB", "")], empty="")
    assert capsys.readouterr().out == "NAME          SIZE\n船体.iso       9 B  x\na         10.5 KiB\n"


def test_an_empty_table_prints_a_note_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    Output().table(("A",), [], empty="Nothing yet.")
    Output(quiet=True).table(("A",), [], empty="Nothing yet.")
    printed = capsys.readouterr()
    assert (printed.out, printed.err) == ("", "Nothing yet.\n")


def test_each_result_is_one_json_document_on_one_line(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    source = DownloadSource(peer_id="p", bytes=1, pieces=1)
    Output(json=True).result([source], "never")
    Output(json=True).result({"revision": 3}, "never")
    first, second = capsysbinary.readouterr().out.splitlines()
    assert orjson.loads(first) == [
        {"peer_id": "p", "bytes": 1, "pieces": 1, "user": "", "device": "", "address": "", "path": None}
    ]
    assert orjson.loads(second) == {"revision": 3}


def test_an_error_is_two_lines_or_one_json_document(capsys: pytest.CaptureFixture[str]) -> None:
    error = TrimaranError(
        "It broke\x07.", exit_code=Exit.CONFLICT, code="conflict", outcome="indefinite", hint="Fix it."
    )
    Output().error(error)
    assert capsys.readouterr() == ("", "error: It broke\\x07. It may have taken effect.\n  Fix it.\n")
    Output(json=True).error(error)
    printed = capsys.readouterr()
    assert printed.out == ""
    assert orjson.loads(printed.err) == {
        "error": {
            "code": "conflict",
            "message": "It broke\x07.",
            "outcome": "indefinite",
            "hint": "Fix it.",
        }
    }


def test_without_a_terminal_a_line_says_why_a_download_waits(capsys: pytest.CaptureFixture[str]) -> None:
    now = 0.0

    def report(state: State, message: str, seconds: float) -> None:
        nonlocal now
        progress = Progress(
            group="crew",
            name="hull\x1b.iso",
            state=state,
            done_bytes=0,
            size_bytes=10,
            rate_bytes_per_second=0.0,
            seconds_left=None,
            peers=0,
            sources=[],
            message=message,
        )
        for _ in range(3):
            display.update(progress)
            now += seconds / 3

    with ProgressDisplay(Output(), clock=lambda: now) as display:
        report(State.DOWNLOADING, "", 30.0)
        # This wait is too short to be reported.
        report(State.WAITING, "all peers are busy", WAIT_SECONDS_MIN / 2)
        report(State.DOWNLOADING, "", 30.0)
        report(State.WAITING, "no peer of this file can be reached", 90.0)
        report(State.WAITING, "the token has expired", 90.0)
        report(State.DOWNLOADING, "", 30.0)
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.splitlines() == [
        "crew/hull\\x1b.iso waits: no peer of this file can be reached",
        "crew/hull\\x1b.iso waits: the token has expired",
        "crew/hull\\x1b.iso continues",
    ]
    for display in (
        ProgressDisplay(Output(quiet=True), clock=lambda: now),
        ProgressDisplay(Output(json=True), clock=lambda: now),
    ):
        with display:
            report(State.WAITING, "all peers are busy", 90.0)
    assert capsys.readouterr().err == ""
