"""RPC handlers that create, list and revoke access keys, and log in with one.

- A device logs in with the key's text as the password. The user name `ANY_KEY` is a placeholder: the trackers
  return the key's actual pseudo-user.
- A home belongs to one cluster, and to either a person or access keys. The secret is neither sent nor saved: it only
  signs the device's login key.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import msgspec

from cluster.api import types as t
from cluster.api.invite_links import (
    InviteLink,
    LinkError,
    parse_access_key,
)
from cluster.api.logins import hash_access_key, verify_login
from cluster.client.errors import Unavailable
from cluster.client.pinned_ca import WrongClusterError, fetch_ca, first_reachable_url
from peer.home.home import check_home_account_type, has_signed_in
from peer.home.identity import load_sign_in
from peer.home.saved_login import saved_login
from peer.home.settings_file import save_new_addresses, save_trackers
from peer.rpc.admin import invites
from peer.rpc.admin.redemption import matches_ca_pin, refresh_ca
from peer.rpc.host import Host, handles
from state_machine.commands import RevokeInvite
from state_machine.schema.invites import KeyGrant
from state_machine.schema.names import ANY_KEY
from trimaran import reports as r
from trimaran.errors import ConflictError, DeniedError, UnavailableError, usage_error
from trimaran.home import saved_ca_path
from trimaran.rpc.account import Account
from trimaran.rpc.groups import Keys
from trimaran.settings import HomeOptions
from trimaran.system.durable_files import write_durably


@handles(Keys.create)
async def create(host: Host, group: str, name: str, write: bool, valid_seconds: int | None) -> r.AccessKey:
    created = await invites.issue(host, KeyGrant(group, name, write), valid_seconds)
    return msgspec.convert(created | {"key": created["link"]}, r.AccessKey)


@handles(Keys.list)
async def list_keys(host: Host, group: str) -> list[t.InviteView]:
    return (await host.read(t.ListInvites("key", group))).invites


@handles(Keys.revoke)
async def revoke(host: Host, group: str, name: str) -> t.Done:
    return await host.write(RevokeInvite("key", name, group))


@handles(Account.use_key)
async def use_key(host: Host, key: str) -> None:
    try:
        link = parse_access_key(key)
    except LinkError as error:
        raise usage_error(error.message, error.hint, code="bad-key") from None
    async with host.key_sign_in_lock:  # Many commands may log in concurrently in one home.
        await asyncio.to_thread(check_home_account_type, host.home.folder, ANY_KEY)
        if host.options.trackers and has_signed_in(host.home.folder):
            await _sign_in_again(host, link)
        else:
            await _sign_in_first(host, link)


async def _sign_in_again(host: Host, link: InviteLink) -> None:
    """Log in on a home that already belongs to a cluster. The key is used only if it pins the home's CA."""
    options = host.options
    if await asyncio.to_thread(_is_signed_in_with, host.home.folder, link):
        return
    options = options.with_trackers(*options.tracker_urls, link.tracker, *link.other_trackers)
    if not await asyncio.to_thread(matches_ca_pin, options, link):
        await refresh_ca(options)
    if not await asyncio.to_thread(matches_ca_pin, options, link):
        raise ConflictError(
            "The access key belongs to a different cluster than this home, or predates a CA rotation. Nothing was sent.",
            code="other-cluster",
            hint="Use a separate home for each cluster (--home or TRIMARAN_HOME), or ask an admin for a new key.",
        )
    await host.reconfigure(options)
    await (await host.session()).login(ANY_KEY, str(link))
    await asyncio.to_thread(save_new_addresses, options)
    await host.resume()


def _is_signed_in_with(home: Path, key: InviteLink) -> bool:
    """Return whether the home has logged in with this key. Its CA may have been rotated since."""
    saved = saved_login(home)
    if saved is None or load_sign_in(home) is None:
        return False
    return verify_login(saved.login.der).access_key_hash == hash_access_key(key.secret)


async def _sign_in_first(host: Host, key: InviteLink) -> None:
    """Log in on a home that has no cluster yet.

    Configured tracker addresses override those in the key. The addresses are saved only after a successful login.
    """
    home = host.options.home_folder
    urls = host.options.tracker_urls or (key.tracker, *key.other_trackers)
    link = key._replace(tracker=urls[0], other_trackers=urls[1:])
    # An empty `ca` selects the home's own copy of the CA certificate, which is saved next.
    options: HomeOptions = replace(host.options, trackers=",".join(urls), ca="")
    await asyncio.to_thread(write_durably, saved_ca_path(home), await _ca_of(link))
    await host.reconfigure(options)
    await (await host.session()).login(ANY_KEY, str(key))
    await asyncio.to_thread(save_trackers, options)


async def _ca_of(link: InviteLink) -> bytes:
    """Fetch the cluster's CA certificate, and verify it against the pin in the key."""
    try:
        return await fetch_ca(link._replace(tracker=await first_reachable_url(link)))
    except Unavailable:
        raise UnavailableError(
            f"No tracker of this access key is reachable: {', '.join([link.tracker, *link.other_trackers])}. Nothing was sent.",
            code="unavailable",
            hint="Check the network. If the trackers have different addresses here, set TRIMARAN_TRACKERS.",
        ) from None
    except WrongClusterError:
        raise DeniedError(
            f"The tracker at {link.tracker} belongs to a different cluster, or its CA was replaced. Nothing was sent.",
            code="other-cluster",
            hint="Ask an admin of the group for a new key.",
        ) from None
