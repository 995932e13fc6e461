"""Handlers that show and change the settings of a home."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgspec

from peer.home.settings_file import save_settings
from peer.settings import peer_addresses
from peer.verbs.host import Host, performs
from trimaran.client import Client
from trimaran.reports import Limits
from trimaran.settings import ConfigEntry, find_setting


@performs(Client._config)
async def config(host: Host, key: str | None, value: str | None) -> list[ConfigEntry]:
    if key is not None:
        find_setting(key)
        if value is not None:
            await _change(host, {key: value})
    entries = await asyncio.to_thread(host.options.entries)
    return [entry for entry in entries.values() if key in (None, entry.key)]


@performs(Client.limits)
async def limits(host: Host, up_bytes_per_second: int | None, down_bytes_per_second: int | None) -> Limits:
    rates = {"limit_upload": up_bytes_per_second, "limit_download": down_bytes_per_second}
    if changes := {key: str(rate) for key, rate in rates.items() if rate is not None}:
        await _change(host, changes)
    return host.settings.limits


async def _change(host: Host, changes: dict[str, str]) -> None:
    """Validate, save and apply settings. A change replaces the flag or variable with which the daemon was started."""
    saved: dict[str, object] = {}
    for key, text in changes.items():
        parsed = find_setting(key).parse(text) if text else None
        saved[key] = parsed if isinstance(parsed, bool) else text or None
    peer_addresses(changes.get("advertise", ""), insecure=host.options.insecure)
    await asyncio.to_thread(save_settings, host.options.home_folder, **saved)
    overrides = {key: entry for key, entry in host.options.overrides.items() if key not in changes}
    host.options = replace(host.options, overrides=overrides)
    if host.open_session is not None:
        entries = host.options.entries()
        host.settings = msgspec.structs.replace(
            host.settings,
            up_bytes_per_second=entries["limit_upload"].parse(),
            down_bytes_per_second=entries["limit_download"].parse(),
        )
        host.open_session.set_limits(host.settings.limits)
