"""The home and the cluster that a client uses: from its arguments, then from the environment, then from the settings file.

The option `--base-port` is `TRIMARAN_BASE_PORT` in the environment, and `base_port` or `base-port` in the file.
The file is TOML, and is named by `--config` or `TRIMARAN_CONFIG`; otherwise it is `config.toml` in the home.
`peer/home/settings_file.py` writes it.
"""

from __future__ import annotations

import os
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from trimaran.errors import usage_error
from trimaran.home import STATE_FILE, check_home_format, home_folder, kept_ca
from trimaran.ownership import refuse_foreign_home, refuse_planted
from trimaran.values import parse_urls

# All keys that the file may hold: the options of all commands. A test compares them with the commands.
FILE_KEYS = frozenset(
    """
    address advertise all ask at_login base_port ca ca_key checksum count data_dir dereference dht dht_nodes
    down exclude file for from_now group guest_cert guest_key guest_url guests home http http_listen
    if_needed insecure interval_seconds invitation join json keep key_fingerprint kill lan lift limit list
    listen log_level map_port max_size name node_id new_ca new_link nodes only operator output
    password_stdin peers picture port print quiet raft raft_listen read_only replace revoke room seed
    torrent tracker trackers up uses valid_seconds watch with_keys
    """.split()  # noqa: SIM905 - easier to read than a word on each line
)
# Options that count only on the command line. A forgotten setting must not answer a question for the user.
COMMAND_LINE_ONLY = frozenset(
    {
        "accept",
        "allow_secret",
        "device",
        "exec",
        "file_id",
        "force",
        "foreground",
        "forgotten",
        "key",
        "message",
        "mirror",
        "on_demand",
        "remove",
        "shell",
        "timeout",
        "wait",
        "write",
        "yes",
    }
)
# Paths of keys, certificates and further settings. A relative one begins at the settings file, not at the current folder.
PATH_KEYS = frozenset({"ca", "ca_key", "data_dir", "guest_cert", "guest_key", "home", "operator"})
KEY_VARIABLES = ("TRIMARAN_KEY", "TRIMARAN_KEY_FILE")
_KEY_CHARS_MAX = 8192
_TRUE = frozenset({"1", "true", "yes", "on", "y", "t"})


@dataclass(frozen=True, kw_only=True)
class HomeOptions:
    """A home and its cluster, as the user wrote them. An empty text is an option that was not given."""

    home: str = ""
    trackers: str = ""  # URLs, with commas between them
    ca: str = ""
    insecure: bool = False
    config: str = ""

    @property
    def home_folder(self) -> Path:
        return home_folder(self.home)

    @property
    def tracker_urls(self) -> tuple[str, ...]:
        return parse_urls(self.trackers, insecure=self.insecure)

    @property
    def ca_file(self) -> Path | None:
        """The named CA, else the one that the home keeps. None without certificates, or for an authority of the system."""
        if self.ca:
            return Path(self.ca).expanduser().absolute()
        kept = kept_ca(self.home_folder)
        return kept if kept.exists() and not self.insecure else None

    def cluster_environment(self) -> dict[str, str]:
        """Environment variables that make another `trimaran` process use the same cluster."""
        variables = {"TRIMARAN_TRACKERS": ",".join(self.tracker_urls), "TRIMARAN_CA": str(self.ca_file or "")}
        return {name: value for name, value in variables.items() if value} | (
            {"TRIMARAN_INSECURE": "1"} if self.insecure else {}
        )


def default_options(*, home: str = "", trackers: str = "", ca: str = "") -> HomeOptions:
    """These options, and the others from the environment and the settings file. Raises TrimaranError."""
    config = from_environment("--config")
    table = read_file(config, home or from_environment("--home"))

    def value_of(key: str) -> str:
        return os.environ.get(variable_of(key), as_text(table.get(key, "")))

    if ca := ca or value_of("ca"):
        refuse_planted(Path(ca))
    return HomeOptions(
        home=str(home_folder(home or value_of("home"))),  # absolute: the program may change its folder later
        trackers=trackers or value_of("trackers"),
        ca=ca and str(Path(ca).expanduser().absolute()),
        insecure=is_true(value_of("insecure")),
        config=config and str(Path(config).expanduser().absolute()),
    )


def options_of_home(home: Path) -> HomeOptions:
    """The options that a home's own settings file gives."""
    saved = read_file("", str(home))
    return HomeOptions(
        home=str(home),
        trackers=as_text(saved.get("trackers", "")),
        ca=saved.get("ca", ""),
        insecure=is_true(as_text(saved.get("insecure", ""))),
    )


def uses_cluster_of_home(options: HomeOptions) -> bool:
    """Whether the options name the cluster as the home's own settings do, and not by another file or other addresses."""
    own = options_of_home(options.home_folder)
    is_named_alike = (options.tracker_urls, options.ca_file, options.insecure) == (
        own.tracker_urls,
        own.ca_file,
        own.insecure,
    )
    return is_named_alike and not options.config


def is_cluster_of_home(options: HomeOptions) -> bool:
    """Whether the options lead to the cluster in the home's settings, at any address. True if those name none yet."""
    saved = options_of_home(options.home_folder)
    own_cas = [Path(each) for each in (saved.ca, kept_ca(options.home_folder)) if each]
    if own := [each.read_bytes() for each in own_cas if each.exists()]:
        return options.ca_file is not None and options.ca_file.read_bytes() in own
    urls = replace(options, trackers=saved.trackers).tracker_urls
    return not urls or set(options.tracker_urls) <= set(urls)


def from_environment(option: str) -> str:
    """The value of an option in the environment, or an empty text."""
    return os.environ.get(variable_of(option), "")


def key_in_environment() -> str:
    """The access key in `TRIMARAN_KEY`, or in the file that `TRIMARAN_KEY_FILE` names; else "". Raises TrimaranError."""
    for variable in KEY_VARIABLES:
        if variable in os.environ and not os.environ[variable].strip():
            raise usage_error(
                f"{variable} is set, but empty. Nothing was done.",
                "In CI, check the name of the secret, and that this job may read it. To act as a person, unset it.",
            )
    key, path = (os.environ.get(variable, "").strip() for variable in KEY_VARIABLES)
    if key or not path:
        return key
    try:
        with Path(path).expanduser().open(encoding="utf-8", errors="replace") as file:
            key = file.read(_KEY_CHARS_MAX).strip()
    except OSError as error:  # the name is not repeated, because it may be the key itself
        raise usage_error(
            f"The file in TRIMARAN_KEY_FILE cannot be read: {error.strerror}.",
            "Name a file that holds the key.",
        ) from None
    if not key:
        raise usage_error("The file in TRIMARAN_KEY_FILE is empty.", "Write the key into it.")
    return key


def is_true(text: str) -> bool:
    return text.lower() in _TRUE


def read_file(config: str, home: str) -> dict[str, Any]:
    """The settings file as a table whose keys have underscores. It may be missing unless `config` names it."""
    refuse_foreign_home(home_folder(home))
    check_home_format(home_folder(home) / STATE_FILE)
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
    for key in PATH_KEYS & settings.keys():
        if settings[key]:
            settings[key] = str(path.absolute().parent / Path(as_text(settings[key])).expanduser())
    if settings.get("home") and not home:
        refuse_foreign_home(Path(settings["home"]))
        check_home_format(Path(settings["home"]) / STATE_FILE)
    return settings


def variable_of(option: str) -> str:
    """`--base-port` as `TRIMARAN_BASE_PORT`."""
    return "TRIMARAN_" + option.lstrip("-").replace("-", "_").upper()


def as_text(value: object) -> str:
    """A TOML value as it would stand on the command line."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list):
        return ",".join(as_text(each) for each in value)
    return str(value)
