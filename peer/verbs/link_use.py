"""Using a link at the trackers. `join.py` calls `use_link`.

Anybody can make up a link. So the home keeps its address, its CA and the new account only after the trackers accepted it.
While the outcome is unknown, the new account waits in `HOME/joining-PIN`, and the same command goes on with it. Its
password is thus sent only to the cluster of that pin.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cluster.api import certificates
from cluster.api.durable_files import write_durably
from cluster.api.invite_links import InviteLink, pin_of
from cluster.api.types import EntryAnswer, NewAccount
from cluster.client.errors import ApiProblem, TrackerError
from cluster.client.pinned_ca import WrongClusterError, answering_address, fetch_ca
from cluster.node.errors import ConfigError
from peer.background.tracker import join_as_tracker
from peer.errors import translate_tracker_error
from peer.home.account import signed_in, tracker_client
from peer.home.device_invites import new_computer_body
from peer.home.home import KEY_FILE, check_home_is_of
from peer.home.identity import load_sign_in
from peer.home.kept_account import KeptAccount, forget_account, keep_account, keep_new_account, kept_account
from peer.home.settings_file import replace_trackers, save_trackers
from peer.verbs.first_steps import TRACKER_SECONDS_MAX, name_needed
from peer.verbs.host import call_peer
from trimaran.errors import ConflictError, DeniedError
from trimaran.hints import NEXT_COMPUTER, command_line
from trimaran.home import kept_ca
from trimaran.reports import OnNote
from trimaran.settings import HomeOptions, is_cluster_of_home


def has_ca_of(options: HomeOptions, link: InviteLink) -> bool:
    ca = options.ca_file
    return ca is not None and ca.exists() and pin_of(ca.read_bytes()) == link.pin


async def use_link(
    options: HomeOptions, link: InviteLink, name: str | None, port: int | None, on_note: OnNote
) -> tuple[HomeOptions, bool]:
    """Use the link, with a new account if the home has none, and leave the home signed in.

    Returns the options with the link's cluster, and whether the user has only asked to join. Raises `TrimaranError`,
    `TrackerError` and `ConfigError`.
    """
    home = options.home_folder
    link = link._replace(tracker=await answering_address(link))
    with _waiting_folder(home / f"joining-{link.pin}") as waiting:
        trying = await _with_cluster_of(options, link, waiting)
        account, asked = None, False
        if link.type == "device":
            account = await _add_computer(trying, link, waiting, on_note)
            trying = options if account is None else trying
        elif load_sign_in(home) is None:
            trying, account, asked = await _use_signed_out(
                options, trying, link, name, port, waiting, on_note
            )
            _keep_in_home(home, waiting, account)
        elif link.type == "tracker":
            trying = await join_as_tracker(trying, link, None, port)
        else:
            answer = await _enter(trying, link)
            trying, asked = _without_void_address(options, trying, answer, on_note), answer.asked
        if save_trackers(trying) is None:
            replace_trackers(trying)
        forget_account(waiting)
    options = replace(options, trackers=trying.trackers)
    if account is not None:
        await call_peer(options, lambda client: client.account._sign_in(account.user, account.password))
    return options, asked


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


async def _with_cluster_of(options: HomeOptions, link: InviteLink, waiting: Path) -> HomeOptions:
    """The options with the cluster of the link. Raises `TrimaranError` if another one answers, or the options name another."""
    if options.tracker_urls:
        # The account of the link's cluster would replace the only copy of the home's password.
        would_lose_account = kept_account(options.home_folder) is not None and not is_cluster_of_home(options)
        if has_ca_of(options, link) and not would_lose_account:
            return await _with_address_of(options, link)
        other = "this home" if has_ca_of(options, link) else "the trackers that you named"
        raise ConflictError(
            f"The link belongs to another cluster than {other}. Nothing was sent.",
            code="other-cluster",
            hint="Leave out --trackers, --ca and --config, also in the environment (TRIMARAN_TRACKERS).",
        )
    try:
        pem = await fetch_ca(link)
    except WrongClusterError:
        raise DeniedError(
            f"Another cluster answers at {link.tracker}. Nothing was sent.",
            code="other-cluster",
            hint="Ask for a new link.",
        ) from None
    write_durably(kept_ca(waiting), pem)
    return replace(options, trackers=link.tracker, ca=str(kept_ca(waiting)))


async def _with_address_of(options: HomeOptions, link: InviteLink) -> HomeOptions:
    """The options with the link's address, if a tracker of the cluster answers there. It may have moved.

    That the link is accepted says nothing about its address, because any tracker may have answered.
    """
    try:
        async with tracker_client(options) as client:
            await client.within(TRACKER_SECONDS_MAX).status(at=link.tracker)
    except TrackerError:
        return options
    return replace(options, trackers=",".join(dict.fromkeys([link.tracker, *options.tracker_urls])))


async def _enter(options: HomeOptions, link: InviteLink) -> EntryAnswer:
    """Enter the group as the signed-in user."""
    async with signed_in(options) as account:
        return await account.write(
            ("enter", link.subject),
            lambda key: account.trackers.with_key(key).enter_group(link.subject, link.secret),
        )


def _without_void_address(
    before: HomeOptions, trying: HomeOptions, answer: EntryAnswer, on_note: OnNote
) -> HomeOptions:
    """The options to keep. A member enters with any secret, and a made-up address may only pass connections on."""
    if not answer.is_invite_void or not before.tracker_urls:
        return trying
    if set(trying.tracker_urls) != set(before.tracker_urls):
        on_note("That link does not count any more, so its address is not kept.")
    return before


async def _add_computer(
    options: HomeOptions, link: InviteLink, waiting: Path, on_note: OnNote
) -> KeptAccount | None:
    """Get a password of this computer's own, and keep it in the home. Return None if the home is signed in already."""
    home = options.home_folder
    check_home_is_of(home, options.tracker_urls, link.subject)
    if await _is_signed_in(options):
        on_note("This home was signed in already, so the link was not used.")
        return None
    account = await _redeem_device_invite(options, link, waiting)
    _keep_in_home(home, waiting, account)
    return account


async def _redeem_device_invite(options: HomeOptions, link: InviteLink, waiting: Path) -> KeptAccount:
    """Get a password of this computer's own. It waits in `waiting`, with the peer's key if the home has none."""
    home = options.home_folder
    key_file = home / KEY_FILE if (home / KEY_FILE).exists() else waiting / KEY_FILE
    account = kept_account(waiting)  # an interrupted command may have used the link
    if account is None or account.user != link.subject or await _session_of(options, account) is None:
        account = keep_new_account(waiting, link.subject)
        body = new_computer_body(link.secret, account, certificates.load_or_make_key(key_file))
        try:
            async with tracker_client(options) as client:
                await client.redeem_device_invite(body)
        except TrackerError as error:
            if error.outcome == "definite":
                forget_account(waiting)
            raise
    return account


def _keep_in_home(home: Path, waiting: Path, account: KeptAccount) -> None:
    if (waiting / KEY_FILE).exists() and not (home / KEY_FILE).exists():
        (waiting / KEY_FILE).replace(home / KEY_FILE)
    keep_account(home, account)


async def _is_signed_in(options: HomeOptions) -> bool:
    if load_sign_in(options.home_folder) is None:
        return False
    try:
        async with signed_in(options) as account:
            await account.trackers.whoami()
    except TrackerError as error:
        if error.code != "unauthenticated":
            raise
        return False
    return True


async def _use_signed_out(
    before: HomeOptions,
    options: HomeOptions,
    link: InviteLink,
    name: str | None,
    port: int | None,
    waiting: Path,
    on_note: OnNote,
) -> tuple[HomeOptions, KeptAccount, bool]:
    """Use the link with the account that the home has in this cluster, or else with a new one. Without `name`, a
    tracker invite signs in as its maker. `before` are the options without the link's address."""
    home = options.home_folder
    is_own_cluster = options.ca_file == kept_ca(home)
    account = kept_account(waiting) or (kept_account(home) if is_own_cluster else None)
    if account is not None and (session := await _session_of(options, account)) is not None:
        if link.type == "tracker":
            return await join_as_tracker(options, link, None, port), account, False
        async with tracker_client(options) as client:
            trackers = client.as_session(session)
            if any(
                group.name == link.subject and group.requested
                for group in (await trackers.list_own_groups()).groups
            ) and kept_account(waiting):
                return options, account, True  # the interrupted command has used the link
            answer = await trackers.enter_group(link.subject, link.secret)
            return _without_void_address(before, options, answer, on_note), account, answer.asked
    if name is None and link.type == "tracker" and link.subject:
        check_home_is_of(home, options.tracker_urls, link.subject)
        account = await _redeem_device_invite(options, link, waiting)  # before the node uses the invite up
        return await join_as_tracker(options, link, None, port), account, False
    if name is None:
        raise name_needed(f"Add it: {command_line('join', name='NAME')}")
    check_home_is_of(home, options.tracker_urls, name)
    account = keep_new_account(waiting, name)
    try:
        if link.type == "tracker":
            new = NewAccount(user=name, password=account.password)
            return await join_as_tracker(options, link, new, port), account, False
        async with tracker_client(options) as client:
            answer = await client.register_with_invite(link.subject, link.secret, name, account.password)
        return options, account, answer.asked
    except (ConfigError, TrackerError) as error:
        if isinstance(error, ConfigError) or error.outcome == "definite":
            forget_account(waiting)
        if isinstance(error, ApiProblem) and (error.code, error.problem.field) == ("conflict", "user"):
            taken = translate_tracker_error(error)
            taken.hint = f"Choose another name. If it is yours, you need another link. {NEXT_COMPUTER}"
            if link.type == "tracker" and link.subject == name:
                taken.hint = "Choose another name. If it is yours, leave out --name."
            raise taken from error
        raise


async def _session_of(options: HomeOptions, account: KeptAccount) -> str | None:
    """Return a session of the account; None if the trackers do not know it."""
    try:
        async with tracker_client(options) as client:
            return (await client.login(account.user, account.password)).session
    except TrackerError as error:
        if error.code != "bad-credentials":
            raise
        return None
