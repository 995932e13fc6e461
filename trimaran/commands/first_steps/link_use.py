"""Using a group link or a tracker link at the trackers. `join.py` calls `use_link`.

Anybody can make up a link. So the home keeps its address, its CA and the new account only after the trackers accepted it.
While the outcome is unknown, the new account waits in `HOME/joining-PIN`, and the same command goes on with it. Its
password is thus sent only to the cluster of that pin.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cluster.api.durable_files import write_durably
from cluster.api.group_links import GroupLink, Link, TrackerLink, pin_of
from cluster.api.types import EntryAnswer, NewAccount
from cluster.client.errors import TrackerError
from cluster.client.pinned_ca import WrongClusterError, fetch_ca
from cluster.node.errors import ConfigError
from peer.api import Exit, TrimaranError
from peer.home.home import check_home_is_of
from peer.home.identity import load_sign_in
from trimaran.background.account import (
    KeptAccount,
    forget_account,
    keep_account,
    keep_new_account,
    kept_account,
)
from trimaran.background.tracker import join_as_tracker
from trimaran.commands.questions import ask_name
from trimaran.common_options import CommonOptions, kept_ca, login_name
from trimaran.connections import peer_session, signed_in, tracker_client
from trimaran.output import Output
from trimaran.settings import is_cluster_of_home, replace_trackers, save_trackers

TRACKER_SECONDS_MAX = 3.0


def has_ca_of(common: CommonOptions, link: Link) -> bool:
    ca = common.ca_file
    return ca is not None and ca.exists() and pin_of(ca.read_bytes()) == link.pin


async def use_link(
    common: CommonOptions, link: Link, name: str | None, base_port: int
) -> tuple[CommonOptions, bool]:
    """Use the link, with a new account if the home has none, and leave the home signed in.

    Returns the options with the link's cluster, and whether the user has only asked to join. Raises `TrimaranError`,
    `TrackerError` and `ConfigError`.
    """
    home = common.home_folder
    with _waiting_folder(home / f"joining-{link.pin}") as waiting:
        trying = await _with_cluster_of(common, link, waiting)
        account, asked = None, False
        if load_sign_in(home) is None:
            trying, account, asked = await _use_signed_out(common, trying, link, name, base_port, waiting)
            keep_account(home, account)
        elif isinstance(link, TrackerLink):
            trying = await join_as_tracker(trying, link, None, base_port)
        else:
            answer = await _enter(trying, link)
            trying, asked = _without_void_address(common, trying, answer), answer.asked
        if save_trackers(trying) is None:
            replace_trackers(trying)
        forget_account(waiting)
    common = replace(common, trackers=trying.trackers)
    if account is not None:
        async with peer_session(common) as session:
            await session.login(account.user, account.password)
    return common, asked


@contextmanager
def _waiting_folder(folder: Path) -> Iterator[Path]:
    """Create the folder. At the end remove it, with the parents that were made for it, unless an account waits in it."""
    made = [path for path in (folder, *folder.parents) if not path.exists()]
    for path in reversed(made):
        path.mkdir(mode=0o700, exist_ok=True)
    try:
        yield folder
    finally:
        if kept_account(folder) is None:
            shutil.rmtree(folder, ignore_errors=True)
            for path in made:
                with suppress(OSError):  # it is in use now
                    path.rmdir()


async def _with_cluster_of(common: CommonOptions, link: Link, waiting: Path) -> CommonOptions:
    """The options with the cluster of the link. Raises `TrimaranError` if another one answers, or the options name another."""
    if common.tracker_urls:
        # The account of the link's cluster would replace the only copy of the home's password.
        would_lose_account = kept_account(common.home_folder) is not None and not is_cluster_of_home(common)
        if has_ca_of(common, link) and not would_lose_account:
            return await _with_address_of(common, link)
        other = "this home" if has_ca_of(common, link) else "the trackers that you named"
        raise TrimaranError(
            f"The link belongs to another cluster than {other}. Nothing was sent.",
            exit_code=Exit.CONFLICT,
            code="other-cluster",
            hint="Leave out --trackers, --ca and --config, also in the environment (TRIMARAN_TRACKERS).",
        )
    try:
        pem = await fetch_ca(link)
    except WrongClusterError:
        raise TrimaranError(
            f"Another cluster answers at {link.tracker}. Nothing was sent.",
            exit_code=Exit.DENIED,
            code="other-cluster",
            hint="Ask for a new link.",
        ) from None
    write_durably(kept_ca(waiting), pem)
    return replace(common, trackers=link.tracker, ca=str(kept_ca(waiting)))


async def _with_address_of(common: CommonOptions, link: Link) -> CommonOptions:
    """The options with the link's address, if a tracker of the cluster answers there. It may have moved.

    That the link is accepted says nothing about its address, because any tracker may have answered.
    """
    try:
        async with tracker_client(common) as client:
            await client.within(TRACKER_SECONDS_MAX).status(at=link.tracker)
    except TrackerError:
        return common
    return replace(common, trackers=",".join(dict.fromkeys([link.tracker, *common.tracker_urls])))


async def _enter(common: CommonOptions, link: GroupLink) -> EntryAnswer:
    """Enter the group as the signed-in user."""
    async with signed_in(common) as account:
        return await account.write(
            ("enter", link.group),
            lambda key: account.trackers.enter_group(link.group, link.secret, key=key),
        )


def _without_void_address(before: CommonOptions, trying: CommonOptions, answer: EntryAnswer) -> CommonOptions:
    """The options to keep. A member enters with any secret, and a made-up address may only pass connections on."""
    if not answer.is_link_void or not before.tracker_urls:
        return trying
    if set(trying.tracker_urls) != set(before.tracker_urls):
        Output.of(before).note("That link does not count any more, so its address is not kept.")
    return before


async def _use_signed_out(
    before: CommonOptions, common: CommonOptions, link: Link, name: str | None, base_port: int, waiting: Path
) -> tuple[CommonOptions, KeptAccount, bool]:
    """Use the link with the account that the home has in this cluster, or else with a new one. `before` are the
    options without the link's address."""
    home = common.home_folder
    is_own_cluster = common.ca_file == kept_ca(home)
    account = kept_account(waiting) or (kept_account(home) if is_own_cluster else None)
    if account is not None and (session := await _session_of(common, account)) is not None:
        if isinstance(link, TrackerLink):
            return await join_as_tracker(common, link, None, base_port), account, False
        async with tracker_client(common) as client:
            trackers = client.as_session(session)
            if any(
                group.name == link.group and group.requested
                for group in (await trackers.list_own_groups()).groups
            ) and kept_account(waiting):
                return common, account, True  # the interrupted command has used the link
            answer = await trackers.enter_group(link.group, link.secret)
            return _without_void_address(before, common, answer), account, answer.asked
    group = f" in {link.group}" if isinstance(link, GroupLink) else ""
    user = name or ask_name(f"Your name{group}", login_name())
    while True:
        check_home_is_of(home, common.tracker_urls, user)
        account = keep_new_account(waiting, user)
        try:
            if isinstance(link, TrackerLink):
                new = NewAccount(user=user, password=account.password)
                return await join_as_tracker(common, link, new, base_port), account, False
            async with tracker_client(common) as client:
                answer = await client.register_by_link(link.group, link.secret, user, account.password)
            return common, account, answer.asked
        except ConfigError:
            forget_account(waiting)
            raise
        except TrackerError as error:
            if error.outcome == "definite":
                forget_account(waiting)
            if error.code != "conflict" or name or not sys.stdin.isatty():
                raise
            user = ask_name(f"{user} is taken here. Another name", f"{user}2")


async def _session_of(common: CommonOptions, account: KeptAccount) -> str | None:
    """Return a session of the account; None if the trackers do not know it."""
    try:
        async with tracker_client(common) as client:
            return (await client.login(account.user, account.password)).session
    except TrackerError as error:
        if error.code != "bad-credentials":
            raise
        return None
