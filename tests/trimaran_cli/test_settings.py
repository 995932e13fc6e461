"""Options from the command line, the environment and the settings file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from cyclopts import App

from peer.home import settings_file
from peer.home.other_homes import note_group
from trimaran import settings
from trimaran.errors import Exit, TrimaranError
from trimaran.home import home_of_group
from trimaran_cli.cli.arguments import command_first
from trimaran_cli.cli.command_tree import build_app
from trimaran_cli.common_options import CommonOptions


def parsed(*argv: str) -> dict[str, Any]:
    ordered = command_first(argv)
    _, bound, *_ = build_app(ordered[0]).parse_args(ordered, exit_on_error=False, print_error=False)
    return dict(bound.arguments)


def every_option() -> set[tuple[str, str]]:
    """(command, option) for all commands, as the parser knows them."""
    found: set[tuple[str, str]] = set()

    def walk(app: App, path: str) -> None:
        if app.default_command is not None:
            for argument in app.assemble_argument_collection():
                if argument.name.startswith("--") and argument.parse:
                    found.add((path, argument.name))
        for name in app:
            if not name.startswith("-"):
                walk(app[name], f"{path} {name}".strip())

    walk(build_app(), "")
    return found


def test_every_option_has_a_key_in_the_file_and_every_key_an_option() -> None:
    options = {name.removeprefix("--").replace("-", "_") for _, name in every_option()}
    assert options - {"config"} == settings.FILE_KEYS | settings.COMMAND_LINE_ONLY - {"shell"}


def test_the_command_line_overrides_the_environment_and_that_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "home"
    home.mkdir()
    assert parsed("get", "g/n", "--home", str(home)).get("down", "") == ""
    (home / "config.toml").write_text('down = "1K"\n')
    assert parsed("get", "g/n", "--home", str(home))["down"] == "1K"
    monkeypatch.setenv("TRIMARAN_DOWN", "2K")
    assert parsed("get", "g/n", "--home", str(home))["down"] == "2K"
    assert parsed("get", "g/n", "--home", str(home), "--down", "3K")["down"] == "3K"


def test_the_file_may_have_lists_numbers_and_booleans(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text('trackers = ["https://a:1", "https://b:2"]\njson = true\nbase-port = 7100\n')
    common: CommonOptions = parsed("transfer", "list", "--config", str(file))["common"]
    assert common.tracker_urls == ("https://a:1", "https://b:2")
    assert common.json


@pytest.mark.parametrize(
    ("content", "says"),
    [("trackers = [", "is not valid TOML"), ('treckers = "x"', "unknown setting")],
)
def test_a_broken_file_is_a_usage_error(tmp_path: Path, content: str, says: str) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(content)
    with pytest.raises(TrimaranError, match=says) as caught:
        parsed("transfer", "list", "--config", str(file))
    assert caught.value.exit_code is Exit.USAGE


def test_a_named_file_must_exist(tmp_path: Path) -> None:
    with pytest.raises(TrimaranError, match="no settings file"):
        parsed("transfer", "list", "--config", str(tmp_path / "none.toml"))


def test_trackers_are_saved_once(tmp_path: Path) -> None:
    common = CommonOptions(home=str(tmp_path), trackers="localhost:7000,localhost:7001")
    assert settings_file.save_trackers(common) == tmp_path / "config.toml"
    again: CommonOptions = parsed("transfer", "list", "--home", str(tmp_path))["common"]
    assert again.tracker_urls == ("https://localhost:7000", "https://localhost:7001")
    other = CommonOptions(home=str(tmp_path), trackers="https://elsewhere:1")
    assert settings_file.save_trackers(other) is None
    assert "elsewhere" not in (tmp_path / "config.toml").read_text()


def test_a_home_keeps_the_content_of_the_ca_file_so_the_file_may_be_deleted(tmp_path: Path) -> None:
    downloaded, home = tmp_path / "ca.pem", tmp_path / "home"
    downloaded.write_text("the certificate")
    settings_file.save_trackers(CommonOptions(home=str(home), trackers="localhost:7000", ca=str(downloaded)))
    downloaded.unlink()
    again: CommonOptions = parsed("transfer", "list", "--home", str(home))["common"]
    assert again.ca_file is not None
    assert again.ca_file.read_text() == "the certificate"


def test_trackers_and_the_peers_address_are_added_to_settings_that_exist(tmp_path: Path) -> None:
    common = CommonOptions(home=str(tmp_path), trackers="localhost:7000")
    (tmp_path / "config.toml").write_text('up = "1M"')
    settings_file.save_settings(tmp_path, listen="0.0.0.0:7300")
    settings_file.save_trackers(common)
    expected = {"up": "1M", "listen": "0.0.0.0:7300", "trackers": ["https://localhost:7000"]}
    assert settings.read_file("", str(tmp_path)) == expected


@pytest.mark.parametrize(
    "argv",
    [
        ("--json", "--home", "/h", "get", "g/n", "-o", "d"),
        ("get", "--json", "g/n", "--home=/h", "-o", "d"),
        ("get", "-o", "d", "--home", "/h", "g/n", "--json"),
        ("get", "g/n", "-o=d", "--json", "--home", "/h"),
    ],
)
def test_options_may_stand_anywhere(argv: tuple[str, ...]) -> None:
    got = parsed(*argv)
    assert (got["shared"], got["output"]) == (("g/n",), Path("d"))
    assert (got["common"].json, got["common"].home) == (True, "/h")


def test_common_options_may_stand_before_the_subcommand() -> None:
    assert parsed("group", "--json", "show", "crew") == {"group": "crew", "common": CommonOptions(json=True)}


def test_an_argument_may_begin_with_a_dash_after_two_dashes() -> None:
    assert parsed("ls", "--json", "--", "-odd")["path"] == "-odd"


def test_a_group_of_another_cluster_cannot_claim_further_names(tmp_path: Path) -> None:
    other = tmp_path / "clusters/pin"
    other.mkdir(parents=True)
    note_group(other, "fun\nwork")
    (other / "config.toml").touch()
    assert home_of_group(tmp_path, "work") == tmp_path


@pytest.mark.parametrize("written", ['trackers=["a:1"]', 'trackers = [\n  "a:1",  # old\n  "[::1]:2",\n]'])
def test_new_addresses_replace_those_that_were_written_by_hand(tmp_path: Path, written: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(f'# mine\nup = "1M"\n{written}\ndown = "2M"\n')
    settings_file.replace_trackers(CommonOptions(home=str(tmp_path), trackers="https://b:1"))
    assert (
        file.read_text().replace("s=[", "s = [")
        == '# mine\nup = "1M"\ntrackers = ["https://b:1"]\ndown = "2M"\n'
    )
