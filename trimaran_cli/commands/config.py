from __future__ import annotations

from trimaran.settings import SETTINGS, environment_variable
from trimaran_cli.common_options import DEFAULTS, CommonOptions


def config(key: str | None = None, value: str | None = None, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Show the settings and their sources, or change one.

    A change is saved in `config.toml` in the home, and applies to a running daemon. An environment variable, like
    `TRIMARAN_LIMIT_UPLOAD`, overrides that file when the daemon starts.

    For example:

        trimaran config
        trimaran config limit_upload 2M

    Args:
        key: A setting, like limit_upload.
        value: Its new value. An empty value restores the default.
    """
    out, key = common.output, key and key.replace("-", "_")
    if key in SETTINGS and value:
        SETTINGS[key].parse(value)  # The daemon cannot check a value against this working directory.
    entries = common.client.config(key, value)
    if key is not None and value is None:
        out.result(entries, entries[0].value)
        return
    rows = [(entry.key, entry.value or "-", entry.source, SETTINGS[entry.key].help) for entry in entries]
    out.result_table(entries, ("SETTING", "VALUE", "SOURCE", "DESCRIPTION"), rows, empty="")
    if key in common.overrides and common.overrides[key].source == "environment":
        out.note(f"{environment_variable(key)} is set, and overrides this value when the daemon starts.")
