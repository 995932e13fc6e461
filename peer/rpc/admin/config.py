"""RPC handlers that show and change the settings of a home.

Flags and environment variables take precedence over `config.toml`, and are held in `host.options.overrides`. A change
is first applied as an override, so that an invalid value is never saved. `save` then writes it to the file and drops
the override. Values are text, and "" resets a setting to its default.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgspec

from peer.home.settings_file import save_settings
from peer.rpc.host import Host, handles
from peer.session.engine import Engine
from peer.settings import peer_addresses
from trimaran.client import Client
from trimaran.home import primary_home
from trimaran.network.addresses import is_local_url
from trimaran.reports import Diagnosis, Limits
from trimaran.settings import CLUSTER_KEYS, SETTINGS, ConfigEntry, find_setting

_LIMIT_FIELDS = {"limit_upload": "up_bytes_per_second", "limit_download": "down_bytes_per_second"}


@handles(Client._config)
async def config(host: Host, key: str | None, value: str | None) -> list[ConfigEntry]:
    """Return all settings, or only `key`. If `value` is given too, change that setting first."""
    if key is not None:
        setting = find_setting(key)  # Rejects an unknown key.
        if value and setting.parse_typed:
            setting.parse_typed(value)  # Rejects an ambiguous value.
        if value is not None:
            await change(host, {key: value})
    entries = await asyncio.to_thread(host.options.entries)
    return [entry for entry in entries.values() if key in (None, entry.key)]


@handles(Client.limits)
async def limits(host: Host, up_bytes_per_second: int | None, down_bytes_per_second: int | None) -> Limits:
    """Change the rate limits and return them. None leaves a limit unchanged, and 0 means unlimited."""
    rates = {"limit_upload": up_bytes_per_second, "limit_download": down_bytes_per_second}
    if changes := {key: str(rate) for key, rate in rates.items() if rate is not None}:
        await change(host, changes)
    return host.settings.limits


async def set_notifications(host: Host, enabled: bool) -> None:
    """Turn desktop notifications on or off for all clusters of the home."""
    await asyncio.to_thread(save_settings, primary_home(host.options.home_folder), notifications=enabled)


async def set_map_port(host: Host, enabled: bool) -> None:
    """Change the setting `map_port`. Return when the router has answered, and the home's tracker has its new address."""
    await change(host, {"map_port": "true" if enabled else "false"})


def needs_router(engine: Engine) -> bool:
    """Return whether this device lacks a public address of its own. A home's tracker has only IPv4 addresses."""
    if engine.port_mapping is not None and engine.port_mapping.address:
        return True
    return all(is_local_url(url) or "[" in url for url in engine.agent.announcer.own_addresses)


def router_problem(engine: Engine | None) -> Diagnosis | None:
    """Return why the router does not forward the port that the user has asked for, or None."""
    if engine is None or engine.port_mapping is None or not needs_router(engine):
        return None
    return engine.port_mapping.problem


async def change(host: Host, changes: dict[str, str]) -> None:
    """Apply settings, and save them if that succeeds. Most settings restart the engine, but not the rate limits or the log level."""
    entries = {key: ConfigEntry(key, text or SETTINGS[key].default, "flag") for key, text in changes.items()}
    values = {key: SETTINGS[key].parse(entry.value) for key, entry in entries.items()}
    peer_addresses(changes.get("advertise", ""))  # Only validates.
    if host.open_session is not None and changes.keys() <= _LIMIT_FIELDS.keys():
        # Only rate limits change, which an open session can apply without interrupting its transfers.
        rates = {_LIMIT_FIELDS[key]: rate for key, rate in values.items()}
        host.settings = msgspec.structs.replace(host.settings, **rates)
        (await host.session()).set_limits(host.settings.limits)
    else:
        options = replace(host.options, overrides=host.options.overrides | entries)
        # The `CLUSTER_KEYS` (trackers and ca) are also fields of the options, which an override alone
        # does not update. `reloaded` recomputes those fields.
        await host.reconfigure(options.reloaded() if changes.keys() & CLUSTER_KEYS else options)
        if host.is_persistent:
            await host.run_tracker()
    await save(host, changes)


async def save(host: Host, changes: dict[str, str]) -> None:
    """Write valid settings to `config.toml`. They replace the flags and variables with which the daemon was started."""
    if not changes:
        return
    saved: dict[str, object] = {}
    for key, text in changes.items():
        if not text:
            saved[key] = None  # This removes the key from the file, so that the default applies.
            continue
        parsed = SETTINGS[key].parse(text)
        saved[key] = parsed if isinstance(parsed, bool) else text
    await asyncio.to_thread(save_settings, host.options.home_folder, **saved)
    overrides = {key: entry for key, entry in host.options.overrides.items() if key not in changes}
    host.options = replace(host.options, overrides=overrides)
