"""Options that the command line does not name: read from the environment, then from the settings file.

The parser calls `fill_options` for each command line, and the menu calls `default_options`. Commands that sign in
write the trackers to the file with `save_trackers`.

The option `--base-port` is `TRIMARAN_BASE_PORT` in the environment, and `base_port` or `base-port` in the file.
The file is TOML, and is named by `--config` or `TRIMARAN_CONFIG`; otherwise it is `config.toml` in the home.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cyclopts import Token

from .common_options import CommonOptions, home_folder, kept_ca
from .errors import usage_error

if TYPE_CHECKING:
    from cyclopts import App, ArgumentCollection

# All keys that the file may hold: the options of all commands. A test compares them with the commands.
FILE_KEYS = frozenset(
    [
        "address",
        "advertise",
        "algorithm",
        "all",
        "ask",
        "at_login",
        "base_port",
        "ca",
        "ca_key",
        "checksum",
        "count",
        "data_dir",
        "dht",
        "dht_nodes",
        "down",
        "exclude",
        "file",
        "for",
        "from_now",
        "group",
        "guest_cert",
        "guest_key",
        "guest_url",
        "guests",
        "home",
        "http",
        "http_listen",
        "if_needed",
        "insecure",
        "interval_seconds",
        "invitation",
        "join",
        "json",
        "keep",
        "key_fingerprint",
        "kill",
        "lan",
        "lift",
        "limit",
        "list",
        "listen",
        "log_level",
        "map_port",
        "max_size",
        "metalink",
        "name",
        "node_id",
        "new_ca",
        "new_link",
        "nodes",
        "only",
        "operator",
        "output",
        "password_stdin",
        "peers",
        "picture",
        "port",
        "print",
        "quiet",
        "raft",
        "raft_listen",
        "replace",
        "revoke",
        "room",
        "seed",
        "torrent",
        "tracker",
        "trackers",
        "up",
        "uses",
        "valid_seconds",
        "watch",
        "with_keys",
        "without_trackers",
    ]
)
# Options that count only on the command line. A forgotten setting must not answer a question for the user.
COMMAND_LINE_ONLY = frozenset({"yes"})
# Paths of keys, certificates and further settings. A relative one begins at the settings file, not at the current folder.
_PATH_KEYS = frozenset({"ca", "ca_key", "data_dir", "guest_cert", "guest_key", "home", "operator"})
_TRUE = frozenset({"1", "true", "yes", "on", "y", "t"})


def fill_options(_app: App, _commands: tuple[str, ...], arguments: ArgumentCollection) -> None:
    """Give a value to each option that the command line does not name. Cyclopts calls this before it converts types."""
    from peer.ownership import refuse_planted

    by_name = {argument.name: argument for argument in arguments}

    def value_of(option: str) -> str:
        tokens = by_name[option].tokens if option in by_name else []
        return tokens[-1].value if tokens else from_environment(option)

    table = read_file(value_of("--config"), value_of("--home"))
    for argument in arguments:
        if argument.tokens or not argument.name.startswith("--") or not argument.parse:
            continue
        variable = _variable(argument.name)
        key = argument.name.removeprefix("--").replace("-", "_")
        if key in COMMAND_LINE_ONLY:
            continue
        if variable in os.environ:
            argument.append(Token(keyword=variable, value=os.environ[variable], source="environment"))
        elif key in table:
            argument.append(Token(keyword=key, value=_as_text(table[key]), source="file"))
    for key in _PATH_KEYS:
        if (option := f"--{key.replace('_', '-')}") in by_name and (path := value_of(option)):
            refuse_planted(Path(path))


def default_options() -> CommonOptions:
    """The common options for the menu, which has no command line: from the environment and the settings file."""
    config = from_environment("--config")
    table = read_file(config, from_environment("--home"))

    def value_of(key: str) -> str:
        return os.environ.get(_variable(key), _as_text(table.get(key, "")))

    return CommonOptions(
        home=value_of("home"),
        trackers=value_of("trackers"),
        ca=value_of("ca"),
        insecure=is_true(value_of("insecure")),
        config=config,
    )


def options_of_home(home: Path, like: CommonOptions) -> CommonOptions:
    """The options for another home, with the trackers of its settings file. Output is as with `like`."""
    trackers = _as_text(read_file("", str(home)).get("trackers", ""))
    return CommonOptions(home=str(home), trackers=trackers, json=like.json, quiet=like.quiet)


def uses_cluster_of_home(common: CommonOptions) -> bool:
    """Whether the home's own settings chose the cluster, and not an option or the environment."""
    if common.config or from_environment("--trackers") or from_environment("--ca") or not common.trackers:
        return False
    return common.trackers == options_of_home(common.home_folder, common).trackers


def is_cluster_of_home(common: CommonOptions) -> bool:
    """Whether the options lead to the cluster in the home's settings, at any address. True if those name none yet."""
    saved = read_file("", common.home)
    own_cas = [Path(each) for each in (saved.get("ca"), kept_ca(common.home_folder)) if each]
    if own := [each.read_bytes() for each in own_cas if each.exists()]:
        return common.ca_file is not None and common.ca_file.read_bytes() in own
    urls = replace(common, trackers=_as_text(saved.get("trackers", ""))).tracker_urls
    return not urls or set(common.tracker_urls) <= set(urls)


def from_environment(option: str) -> str:
    """The value of an option in the environment, or an empty text."""
    return os.environ.get(_variable(option), "")


def is_true(text: str) -> bool:
    return text.lower() in _TRUE


def read_file(config: str, home: str) -> dict[str, Any]:
    """The settings file as a table whose keys have underscores. It may be missing unless `config` names it."""
    import tomllib

    from peer.ownership import refuse_foreign_home, refuse_planted

    refuse_foreign_home(home_folder(home))
    if config:
        refuse_planted(Path(config))
    path = Path(config).expanduser() if config else home_folder(home) / "config.toml"
    try:
        table = tomllib.loads(path.read_text(encoding="utf-8"))
    except (FileNotFoundError, NotADirectoryError):
        if config:
            raise usage_error(
                f"There is no settings file {path}.", "Check --config or TRIMARAN_CONFIG."
            ) from None
        return {}
    except OSError as error:
        raise usage_error(f"The settings file {path} cannot be read: {error.strerror}.") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise usage_error(f"The settings file {path} is not valid TOML: {error}.") from error
    settings = {key.replace("-", "_"): value for key, value in table.items()}
    unknown = sorted(settings.keys() - FILE_KEYS - COMMAND_LINE_ONLY)
    if unknown:
        raise usage_error(
            f"The settings file {path} has an unknown setting “{unknown[0]}”.",
            "Settings have the names of the options: trackers, ca, home, listen, ...",
        )
    for key in _PATH_KEYS & settings.keys():
        if settings[key]:
            settings[key] = str(path.absolute().parent / Path(_as_text(settings[key])).expanduser())
    if settings.get("home") and not home:
        refuse_foreign_home(Path(settings["home"]))
    return settings


def save_trackers(common: CommonOptions) -> Path | None:
    """Write the trackers to the home's settings file, so that later commands need no `--trackers`.

    Also copies the CA's certificate into the home. Returns the file, or None when it names trackers already.
    """
    from cluster.api.durable_files import write_durably

    if not common.tracker_urls or "trackers" in read_file("", common.home):
        return None
    ca, kept = common.ca_file, kept_ca(common.home_folder)
    if ca is not None and ca != kept:
        write_durably(kept, ca.read_bytes())
    lines = [f"trackers = [{', '.join(_quoted(url) for url in common.tracker_urls)}]"]
    return _add_lines(common, [*lines, "insecure = true"] if common.insecure else lines)


def save_new_addresses(common: CommonOptions) -> bool:
    """Add the addresses in the options to the settings file, if they are new ones of its cluster. Return whether they are."""
    saved = options_of_home(common.home_folder, common).tracker_urls
    ca, kept = common.ca_file, kept_ca(common.home_folder)
    is_same_cluster = ca is not None and kept.exists() and ca.read_bytes() == kept.read_bytes()
    if not is_same_cluster or set(common.tracker_urls) <= set(saved):
        return False
    replace_trackers(replace(common, trackers=",".join(dict.fromkeys([*common.tracker_urls, *saved]))))
    return True


def replace_trackers(common: CommonOptions) -> None:
    """Write other addresses of the same trackers to the settings file, if it names trackers."""
    _replace_setting(common, "trackers", f"[{', '.join(_quoted(url) for url in common.tracker_urls)}]")


def _replace_setting(common: CommonOptions, name: str, value: str) -> bool:
    """Replace a setting, which may span lines, and keep the rest of the file. Return whether the file had it."""
    import tomllib

    path = common.home_folder / "config.toml"
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    for start, line in enumerate(lines):
        if line.partition("=")[0].strip(" \t\"'") == name:
            for end in range(start + 1, len(lines) + 1):
                with suppress(tomllib.TOMLDecodeError):  # the value goes on in the next line
                    tomllib.loads("\n".join(lines[start:end]))
                    _write(path, "\n".join([*lines[:start], f"{name} = {value}", *lines[end:], ""]))
                    return True
    return False


def save_listen(common: CommonOptions, listen: str) -> None:
    """Write the peer's address to the home's settings file, so that it has the same port at every start."""
    if not _replace_setting(common, "listen", _quoted(listen)):
        _add_lines(common, [f"listen = {_quoted(listen)}"])


def save_map_port(common: CommonOptions) -> None:
    """Write to the home's settings file that the peer asks the router for a port, unless the file says something on it."""
    if "map_port" not in read_file("", common.home):
        _add_lines(common, ["map_port = true"])


def _add_lines(common: CommonOptions, lines: list[str]) -> Path:
    """Add settings to the home's settings file. Returns the file."""
    path = common.home_folder / "config.toml"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if path.exists():
        before = path.read_text(encoding="utf-8")
    else:
        before = "# Written by Trimaran. Options and environment variables override this file."
    _write(path, "\n".join([before.removesuffix("\n"), *lines, ""]))
    return path


def _write(path: Path, text: str) -> None:
    """Replace the settings file at once, so that neither a crash nor another command finds it empty."""
    from cluster.api.durable_files import write_durably

    write_durably(path.resolve(), text.encode(), mode=0o600)


def _variable(option: str) -> str:
    """`--base-port` as `TRIMARAN_BASE_PORT`."""
    return "TRIMARAN_" + option.lstrip("-").replace("-", "_").upper()


def _as_text(value: object) -> str:
    """A TOML value as it would stand on the command line."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return ",".join(_as_text(each) for each in value)
    return str(value)


def _quoted(text: str) -> str:
    """The text as a TOML string."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
