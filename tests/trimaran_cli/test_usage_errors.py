"""The message, hint and exit code for an invalid command line."""

from __future__ import annotations

from pathlib import Path

import orjson
import pytest

from trimaran.errors import Exit
from trimaran_cli.cli import main as front
from trimaran_cli.cli.main import dispatch


@pytest.mark.parametrize(
    "argv",
    [
        ("nonsense",),
        ("nonsense\udcff",),  # These bytes are not valid UTF-8.
        ("group", "nonsense"),
        ("get",),
        ("get", "no-slash"),
        ("get", "g/n", "--limit-download", "fast"),
        ("get", "trimaran-join:crew"),
        ("get", "trimaran-join:crew/where/secret/pin"),
        ("get", "g/n", "--nonsense"),
        ("ls",),
        ("ls", "a", "b"),
        ("share", "x"),
        ("transfer", "list", "--trackers", "https://a:99999"),
        ("transfer", "list"),  # No trackers are configured.
        ("register", "ana", "--trackers", "ftp://a:1"),
        ("login", "ana", "--trackers", "http://127.0.0.1:1"),  # Trackers never use plain HTTP.
        ("tracker", "run"),
        ("tracker", "run", "--data-dir", "/nowhere"),
        ("tracker", "init", "--data-dir", "/proc/nowhere", "--node-id", "N 1"),
        ("tracker", "local", "--data-dir", "/tmp/never-made", "--nodes", "0"),
        ("config", "limit_upload", "-5M", "--trackers", "a:1"),
        ("config", "limit_upload", "9" * 400, "--trackers", "a:1"),
    ],
)
def test_usage_errors_have_exit_code_2_and_two_lines_or_one_document(
    tmp_path: Path,
    argv: tuple[str, ...],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("TRIMARAN_PASSWORD", "long enough")
    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path))
    assert front.dispatch(argv) == Exit.USAGE
    for_people = capsys.readouterr()
    assert for_people.out == ""
    assert for_people.err.startswith("error: ")
    assert len(for_people.err.splitlines()) <= 2
    assert front.dispatch([*argv, "--json"]) == Exit.USAGE
    for_scripts = capsys.readouterr()
    assert for_scripts.out == ""
    error = orjson.loads(for_scripts.err)["error"]
    assert error.keys() == {"code", "message", "outcome", "hint"}
    assert error["outcome"] == "definite"
    assert error["message"]


@pytest.mark.parametrize(
    ("argv", "message", "hint"),
    [
        (("register",), "`trimaran register` needs USER.", "See: trimaran register --help"),
        (("share",), "`trimaran share` needs PATH.", "See: trimaran share --help"),
        (("version",), 'Unknown command "version". Did you mean "--version"?', "See: trimaran --help"),
        (("list", "crew"), 'Unknown command "list". Did you mean "ls"?', "See: trimaran --help"),
        (("download", "a/b"), 'Unknown command "download". Did you mean "get"?', "See: trimaran --help"),
        (("remove", "a/b"), 'Unknown command "remove". Did you mean "rm"?', "See: trimaran --help"),
        (
            ("register", "a" * 80),
            f'Invalid value "{"a" * 80}" for USER. A name has at most 64 characters; this one has 80.',
            "See: trimaran register --help",
        ),
        *(
            (
                ("sync", command, path),
                f'Invalid value "{path}" for TARGET. Give GROUP or GROUP/NAME, not a path.',
                f"See: trimaran sync {command} --help",
            )
            for command in ("add", "remove")
            for path in ("/srv/crew", "~/Crew", "./crew", "../crew", ".", "Trimaran/crew/campaign")
        ),
        (("kick", "ben"), 'Unknown command "kick". Did you mean "member remove"?', "See: trimaran --help"),
        (("quit",), 'Unknown command "quit". Did you mean "stop"?', "See: trimaran --help"),
        (
            ("sync", "resolve"),
            'Unknown command "sync resolve". Did you mean "sync list"?',
            "See: trimaran sync --help",
        ),
        (("grup",), 'Unknown command "grup". Did you mean "group"?', "See: trimaran --help"),
        (("zzz",), 'Unknown command "zzz".', "See: trimaran --help"),
        (("group", "creat"), 'Unknown command "creat". Did you mean "create"?', "See: trimaran group --help"),
        (
            ("device", "zzz"),
            'Unknown command "zzz". `trimaran device` has: list, remove, lost.',
            "See: trimaran device --help",
        ),
        (
            ("--quiet", "device"),
            "`trimaran device` needs a subcommand: list, remove, lost.",
            "See: trimaran device --help",
        ),
        (
            ("get", "a/b", "--limit-dwn", "1"),
            "Unknown option: --limit-dwn. Did you mean --limit-download?",
            "See: trimaran get --help",
        ),
        (
            ("get", "a/b", "--group", "crew"),
            "--group can only be used to download a magnet link or torrent file to disk.",
            "Remove it.",
        ),
        (("get", "a/b", "--limit-download"), "--limit-download needs a value.", "See: trimaran get --help"),
        (
            ("send", "my", "long", "letter.txt"),
            'Too many arguments, from "long" on.',
            "See: trimaran send --help",
        ),
        (("--quiet", "--versio"), "The command is missing.", "See: trimaran --help"),
        (("ls", ""), 'Invalid value "" for PATH. A name cannot be empty.', "See: trimaran ls --help"),
        (
            ("share", "", "-g", "crew"),  # This must not share the working directory.
            "A path cannot be empty.",
            "See: trimaran share --help",
        ),
        (
            ("share", "x", "-g", "crew", "--name", ""),
            'Invalid value "" for --name. It cannot be empty.',
            "See: trimaran share --help",
        ),
        (
            ("ls", "g", "--trackers", "https://127.0.0.1:1", "--ca", "/nowhere.pem"),
            "Cannot use /nowhere.pem as the cluster's CA: No such file or directory.",
            "Pass the cluster's CA with --ca FILE or TRIMARAN_CA. It is ca.pem in a tracker's data folder.",
        ),
        (
            ("register", "ana", "--trackers", "https://127.0.0.1:1"),
            "A password has at least 8 characters; this one has 5.",
            "Nothing was done. Choose a longer one.",
        ),
    ],
)
def test_the_message_names_the_mistake_and_the_hint_says_what_to_do(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    argv: tuple[str, ...],
    message: str,
    hint: str,
) -> None:
    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path))
    monkeypatch.setenv("TRIMARAN_PASSWORD", "short")
    (tmp_path / "login.json").write_text('{"user":"ana"}')
    assert front.dispatch(argv) == Exit.USAGE
    assert capsys.readouterr().err.splitlines() == [f"error: {message}", f"  {hint}"]


@pytest.mark.parametrize("command", ["cluster status --trackers", "config trackers", "config advertise"])
def test_a_file_name_is_not_taken_for_a_host_name(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("trackers.txt").write_text("localhost:7000\n")
    assert dispatch([*command.split(), "trackers.txt", "--home", "home"]) == 2
    assert "is a file" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words",
    [
        ("login", "ana", "hunter22"),
        ("login", "ana", "--password=hunter22"),
        ("register", "ana", "--password", "hunter22"),
        ("passwd", "--password-stdin=hunter22"),
        ("cluster", "user", "reset", "ana", "hunter22"),
    ],
)
def test_a_password_among_the_arguments_is_not_printed(
    words: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    assert dispatch(words) == Exit.USAGE
    printed = capsys.readouterr()
    assert "no password as an argument" in printed.err
    assert "hunter22" not in printed.out + printed.err
