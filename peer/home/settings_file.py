"""Writes a home's settings file, `config.toml`, preserving the user's formatting and comments."""

from __future__ import annotations

import threading
from pathlib import Path

import tomlkit

from cluster.api.certificates import read_file
from trimaran.home import CONFIG_FILE, saved_ca_path
from trimaran.settings import HomeOptions, is_same_ca, load_home_options, saved_settings
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import make_private_folder
from trimaran.text_files import read_utf8_file

_HEADING = "# Written by Trimaran. Options and environment variables override this file.\n"
_writing = threading.Lock()


def save_settings(home: Path, **settings: object) -> Path:
    """Atomically add or replace settings, and remove those that are None. Return the file. Thread-safe."""
    path = home / CONFIG_FILE
    make_private_folder(home, parents=True)
    with _writing:
        document = tomlkit.parse(read_utf8_file(path) if path.exists() else _HEADING)
        for key, value in settings.items():
            if value is None:
                document.pop(key, None)
            else:
                document[key] = value
        write_durably(path.resolve(), tomlkit.dumps(document).encode(), mode=0o600)
    return path


def save_trackers(options: HomeOptions) -> Path | None:
    """Save the tracker addresses and a copy of the CA, so that later commands need no `--trackers`.

    Returns the settings file, or None if there are no addresses or the file already lists trackers.
    """
    if not options.tracker_urls or "trackers" in saved_settings(options.home_folder):
        return None
    ca, saved_ca = options.ca_file, saved_ca_path(options.home_folder)
    if ca is not None and ca != saved_ca:
        write_durably(saved_ca, read_file(ca, "CA certificate"))
    return save_settings(options.home_folder, trackers=list(options.tracker_urls))


def replace_trackers(options: HomeOptions) -> None:
    """Overwrite the tracker addresses in the settings file, if it lists any, without checking the cluster."""
    if "trackers" in saved_settings(options.home_folder):
        save_settings(options.home_folder, trackers=list(options.tracker_urls))


def save_new_addresses(options: HomeOptions) -> bool:
    """Add the addresses in `options` to the settings file if they are new and have the same CA. Return whether so."""
    saved = load_home_options(options.home_folder).tracker_urls
    ca, saved_ca = options.ca_file, saved_ca_path(options.home_folder)
    is_same_cluster = ca is not None and saved_ca.exists() and is_same_ca(ca, saved_ca)
    if not is_same_cluster or set(options.tracker_urls) <= set(saved):
        return False
    replace_trackers(options.with_trackers(*options.tracker_urls, *saved))
    return True
