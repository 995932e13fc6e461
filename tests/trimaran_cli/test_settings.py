"""Options from the command line, the environment and the settings file."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from peer.home import settings_file
from peer.home.group_routes import add_group_route
from peer.settings import peer_settings
from testkit.cli_users import Person
from trimaran import settings
from trimaran.errors import Exit, TrimaranError
from trimaran.home import home_for_group
from trimaran_cli.cli.arguments import command_first
from trimaran_cli.cli.command_tree import build_app
from trimaran_cli.common_options import CommonOptions


def parsed(*argv: str) -> dict[str, Any]:
    ordered = command_first(argv)
    _, bound, *_ = build_app(ordered[0]).parse_args(ordered, exit_on_error=False, print_error=False)
    return bound.arguments | {"common": bound.arguments.get("common", CommonOptions()).resolved()}


def test_flag_overrides_environment_which_overrides_file(tmp_path: Path) -> None:
    ana = Person(tmp_path / "home")

    def shown(*flags: str) -> tuple[str, str]:
        (entry,) = ana.answer("config", "trackers", *flags)
        return entry["value"], entry["source"]

    assert shown() == ("", "default")
    ana.answer("config", "trackers", "a:1")
    assert shown() == ("a:1", "file")
    ana.variables["TRIMARAN_TRACKERS"] = "b:1"
    assert shown() == ("b:1", "environment")
    assert shown("--trackers", "c:1") == ("c:1", "flag")
    ana.answer("config", "trackers", "")
    ana.variables.clear()
    assert shown() == ("", "default")


@pytest.mark.parametrize(
    ("key", "value"),
    [("compress", "maybe"), ("map_port", "2"), ("listen", "7300"), ("advertise", "a:1/b"), ("name", "ana")],
)
def test_an_invalid_setting_is_not_saved(tmp_path: Path, key: str, value: str) -> None:
    assert Person(tmp_path / "home").run("config", key, value).returncode == Exit.USAGE
    assert not (tmp_path / "home/config.toml").exists()


def test_an_invalid_value_in_the_file_can_be_corrected(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('compress = "maybe"')
    assert Person(tmp_path).answer("config", "compress", "never")[0]["value"] == "never"


def test_arguments_of_a_command_never_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("NAME", "ALL", "GROUP", "REPLACE", "ALLOW_SECRET", "YES", "JSON"):
        monkeypatch.setenv(f"TRIMARAN_{name}", "1")
    arguments = parsed("share", "notes.txt")
    assert arguments.keys() == {"paths", "common"}
    assert not arguments["common"].json


def test_the_file_may_have_lists_numbers_and_booleans(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text('trackers = ["https://a:1", "https://b:2"]\nmap_port = true\nlimit_upload = 7100\n')
    typed = peer_settings(parsed("status", "--config", str(file))["common"])
    assert typed.trackers == ("https://a:1", "https://b:2")
    assert (typed.map_port, typed.up_bytes_per_second) == (True, 7100)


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


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_named_file_from_windows_is_read(tmp_path: Path, encoding: str) -> None:
    (named := tmp_path / "named.toml").write_bytes('cache_dir = "Gehälter"\r\n'.encode(encoding))
    common = parsed("status", "--home", str(tmp_path), "--trackers", "a:1", "--config", str(named))["common"]
    assert peer_settings(common).cache_root == tmp_path / "Gehälter"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_the_error_for_a_home_s_file_in_another_encoding_names_the_cause(
    tmp_path: Path, encoding: str
) -> None:
    (tmp_path / "config.toml").write_bytes('cache_dir = "Gehälter"\r\n'.encode(encoding))
    with pytest.raises(TrimaranError, match=r"config\.toml .* encoding is not UTF-8") as caught:
        parsed("status", "--home", str(tmp_path))
    assert caught.value.exit_code is Exit.USAGE


def test_a_home_s_file_from_notepad_is_read_and_can_be_changed(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_bytes('cache_dir = "Gehälter"\r\n'.encode("utf-8-sig"))
    settings_file.save_settings(tmp_path, trackers="a:1")
    typed = peer_settings(parsed("status", "--home", str(tmp_path))["common"])
    assert (typed.cache_root, typed.trackers) == (tmp_path / "Gehälter", ("https://a:1",))


def test_only_a_saved_value_may_be_ambiguous(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.toml").write_text('trackers = "a:1"\nhistory_size = "50"\nlimit_upload = "20 Mb/s"\n')
    common = parsed("status", "--home", str(tmp_path))["common"]
    typed = peer_settings(common)
    assert (typed.history_bytes, typed.up_bytes_per_second) == (50, 20 << 20)
    with pytest.raises(TrimaranError, match="ambiguous"):
        common.with_flags(limit_upload="20")
    monkeypatch.setenv("TRIMARAN_HISTORY_SIZE", "50")
    with pytest.raises(TrimaranError, match="ambiguous"):
        parsed("status")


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


def test_home_copies_the_ca_file_so_the_original_may_be_deleted(tmp_path: Path) -> None:
    downloaded, home = tmp_path / "ca.pem", tmp_path / "home"
    downloaded.write_text("the certificate")
    settings_file.save_trackers(CommonOptions(home=str(home), trackers="localhost:7000", ca=str(downloaded)))
    downloaded.unlink()
    again: CommonOptions = parsed("transfer", "list", "--home", str(home))["common"]
    assert again.ca_file is not None
    assert again.ca_file.read_text() == "the certificate"


def test_saving_trackers_and_listen_address_preserves_other_settings(tmp_path: Path) -> None:
    common = CommonOptions(home=str(tmp_path), trackers="localhost:7000")
    (tmp_path / "config.toml").write_text('limit_upload = "1M"')
    settings_file.save_settings(tmp_path, listen="0.0.0.0:7300")
    settings_file.save_trackers(common)
    expected = {"limit_upload": "1M", "listen": "0.0.0.0:7300", "trackers": "https://localhost:7000"}
    assert {key: entry.value for key, entry in settings.saved_settings(tmp_path).items()} == expected


@pytest.mark.parametrize(
    "argv",
    [
        ("--json", "--home", "/h", "get", "g/n", "-o", "d"),
        ("get", "--json", "g/n", "--home=/h", "-o", "d"),
        ("get", "-o", "d", "--home", "/h", "g/n", "--json"),
        ("get", "g/n", "-o=d", "--json", "--home", "/h"),
    ],
)
def test_options_may_appear_anywhere(argv: tuple[str, ...]) -> None:
    got = parsed(*argv)
    assert (got["shared"], got["output"]) == (("g/n",), Path("d"))
    assert (got["common"].json, got["common"].home) == (True, "/h")


def test_global_options_may_precede_the_subcommand() -> None:
    assert parsed("group", "--json", "create", "crew") == {
        "group": "crew",
        "common": CommonOptions(json=True).resolved(),
    }


def test_an_argument_may_begin_with_a_dash_after_two_dashes() -> None:
    assert parsed("ls", "--json", "--", "-odd")["path"] == "-odd"


def test_a_group_of_another_cluster_cannot_claim_further_names(tmp_path: Path) -> None:
    other = tmp_path / "clusters/pin"
    other.mkdir(parents=True)
    add_group_route(other, "fun\nwork")
    (other / "config.toml").touch()
    assert home_for_group(tmp_path, "work") == tmp_path


@pytest.mark.parametrize("written", ['trackers=["a:1"]', 'trackers = [\n  "a:1",  # old\n  "[::1]:2",\n]'])
def test_new_addresses_replace_those_that_were_written_by_hand(tmp_path: Path, written: str) -> None:
    file = tmp_path / "config.toml"
    file.write_text(f'# mine\nlimit_upload = "1M"\n{written}\nlimit_download = "2M"\n')
    settings_file.replace_trackers(CommonOptions(home=str(tmp_path), trackers="https://b:1"))
    assert (
        file.read_text().replace("s=[", "s = [")
        == '# mine\nlimit_upload = "1M"\ntrackers = ["https://b:1"]\nlimit_download = "2M"\n'
    )


def test_reading_a_home_s_file_loads_no_encoding_detector(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings_file.save_settings(tmp_path, trackers="a:1")
    monkeypatch.setitem(sys.modules, "chardet", None)  # It would slow down every command.
    assert parsed("status", "--home", str(tmp_path))["common"].tracker_urls == ("https://a:1",)
