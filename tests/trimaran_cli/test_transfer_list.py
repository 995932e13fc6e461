"""The output of `transfer list`."""

from __future__ import annotations

import json
import sys

import msgspec
import pytest

from trimaran.reports import PeerActivity, State, SwarmSnapshot, Transfer
from trimaran.rpc.files import Transfers
from trimaran_cli.commands.files import transfer
from trimaran_cli.commands.files.transfer import print_rows
from trimaran_cli.common_options import CommonOptions
from trimaran_cli.output import Output


def row(
    name: str, manifest: str, path: str, state: State = State.COMPLETE, reason: str = "", rate: float = 0.0
) -> Transfer:
    return Transfer(
        group="crew",
        name=name,
        state=state,
        done_bytes=1,
        size_bytes=1,
        reason=reason,
        rate_bytes_per_second=rate,
        peers=0,
        manifest_id=manifest * 64,
        version=int(manifest, 16),
        path=path,
    )


def test_versions_of_one_file_are_distinguished(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [
        row("tree", "a", "/ana/tree", State.CHANGED),
        row("tree", "b", "/ana/tree"),
        row("tree", "c", "/ana/downloads/tree"),
        row("other", "d", "/ana/other"),
    ]
    print_rows(Output(), rows)
    table, _, versions = capsys.readouterr().out.partition("\n\n")
    assert [line.split()[1] for line in table.splitlines()[1:]] == [
        "crew/tree@10",
        "crew/tree@11",
        "crew/tree@12",
        "crew/other",
    ]
    assert [line.split() for line in versions.splitlines()[2:]] == [
        ["crew/tree@10", "/ana/tree"],
        ["crew/tree@11", "/ana/tree"],
        ["crew/tree@12", "/ana/downloads/tree"],
    ]


def test_a_file_with_a_missing_piece_is_not_at_100_percent(capsys: pytest.CaptureFixture[str]) -> None:
    almost = msgspec.structs.replace(row("tree", "a", "/ana/tree"), done_bytes=999, size_bytes=1000)
    print_rows(Output(), [almost])
    assert " 99% " in capsys.readouterr().out


def test_a_single_version_has_a_short_name(capsys: pytest.CaptureFixture[str]) -> None:
    print_rows(Output(), [row("tree", "a", "/ana/tree")])
    assert "aaaa" not in capsys.readouterr().out


def test_reasons_are_printed_below_and_rows_fit_the_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "dumb")  # This turns styles off.
    monkeypatch.setenv("COLUMNS", "80")
    long = "what we filmed on the long way around the second cape.mkv"
    gone = f"/home/ana/Videos/{'of the voyage/' * 9}{long} is gone"
    rows = [
        row(long, "a", "", State.MISSING, gone),
        row("tree", "b", "", State.DOWNLOADING, rate=1023 << 10),
        row("other", "c", "", State.PAUSED),
    ]
    print_rows(Output(), rows)
    table, _, reasons = capsys.readouterr().out.partition("\n\n")
    lines = table.splitlines()
    assert max(map(len, lines)) <= 80
    name, done = lines[0].index("NAME"), lines[0].index("DONE")
    assert [line[:name].strip() for line in lines if line[:name].strip()] == [
        "STATE",
        "[missing]",
        "[D]",
        "[paused]",
    ]
    assert {line[done : done + 4] for line in lines if line[0] == "["} == {"100%"}
    folded = "".join(line[name:done].strip() for line in lines[1:-2])
    assert folded.replace(" ", "") == f"crew/{long}".replace(" ", ""), "a name stays whole"
    assert reasons == f"crew/{long}: {gone}\n"


def test_only_a_terminal_shows_the_piece_map_and_the_peers(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = PeerActivity(
        peer_id="p",
        user="[red]ana\x1b",
        bytes=9,
        pieces=3,
        is_connected=True,
        available_pieces=4,
        requests=2,
        rate_bytes_per_second=2048,
    )
    swarm = SwarmSnapshot(pieces=5, states="vvrmm", copies="11120", peers=[peer])
    rows = [msgspec.structs.replace(row("tree", "a", "", State.DOWNLOADING), swarm=swarm)]
    print_rows(Output(), rows)
    assert "11120" not in capsys.readouterr().out

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "dumb")
    print_rows(Output(), rows)
    lines = capsys.readouterr().out.splitlines()
    assert "11120" in lines
    assert lines[-3].endswith("0 copies 0%, 1 copy 66%, 2 copies 0%")
    assert lines[-1].split() == ["[red]ana\\x1b", "-", "80%", "2.0", "KiB/s", "3", "2"]


def test_watching_prints_the_list_whenever_it_changes(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = [row("tree", "a", "/ana/tree")], [row("tree", "b", "/ana/tree")]
    answers = iter([first, first, second])

    def list_transfers(_: Transfers) -> list[Transfer]:
        try:
            return next(answers)
        except StopIteration:
            raise KeyboardInterrupt from None

    monkeypatch.setattr(Transfers, "list", list_transfers)
    monkeypatch.setattr(transfer, "WATCH_SECONDS", 0.0)
    transfer.list_transfers(watch=True, common=CommonOptions(json=True))
    printed = [json.loads(line)[0]["manifest_id"][0] for line in capsys.readouterr().out.splitlines()]
    assert printed == ["a", "b"]
