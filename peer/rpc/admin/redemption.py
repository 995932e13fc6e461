"""Redeems an invite at the trackers, creating an account, a device or a tracker node as needed.

Anyone can forge an invite, so its address, its CA and the new account are saved in the home only after the trackers
have accepted it. Until the outcome is known, the credentials stay in the staging folder `HOME/joining-PIN`, from
which a repeated command resumes.

- `candidate` holds the options with the invite's address, which are not saved yet. The helpers that send
  requests receive it as `options`. Falling back to the original options discards the address.
- An error whose `outcome` is "definite" had no effect, so only then may the staged login key be deleted.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from cluster.api import certificates
from cluster.api.device import device_name
from cluster.api.invite_links import InviteLink, ca_pin_from_pem
from cluster.api.logins import new_login
from cluster.api.types import GroupEntryResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, TrackerError
from cluster.client.pinned_ca import WrongClusterError, fetch_ca, first_reachable_url
from cluster.client.tracker_pool import tracker_url
from cluster.node.errors import ConfigError
from peer.embedded_tracker.node import NodeAddress, join_as_tracker
from peer.errors import translate_tracker_error
from peer.home.account import signed_in, tracker_client
from peer.home.home import KEY_FILE, check_home_owner
from peer.home.identity import load_sign_in
from peer.home.saved_login import SavedLogin, delete_login, save_pending_login, saved_login
from peer.home.settings_file import replace_trackers, save_trackers
from peer.rpc.admin.daemon import TRACKER_SECONDS_MAX, name_required_error
from peer.rpc.host import call_daemon
from trimaran.errors import ConflictError, DeniedError
from trimaran.hints import DEVICE_INVITE_HINT, command_line
from trimaran.home import saved_ca_path
from trimaran.reports import OnNote
from trimaran.settings import HomeOptions, is_cluster_of_home
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import make_private_folder


def matches_ca_pin(options: HomeOptions, link: InviteLink) -> bool:
    ca = options.ca_file
    return (
        ca is not None
        and ca.exists()
        and ca_pin_from_pem(certificates.read_file(ca, "CA certificate")) == link.pin
    )


async def refresh_ca(options: HomeOptions) -> None:
    """Contact the trackers, which fetches the new CA after a rotation. Errors are ignored."""
    with suppress(TrackerError):
        async with tracker_client(options) as client:
            await client.with_timeout(TRACKER_SECONDS_MAX).status()


async def redeem_invite(
    options: HomeOptions, link: InviteLink, name: str | None, address: NodeAddress, on_note: OnNote
) -> tuple[HomeOptions, bool]:
    """Redeem an invite, with a new account if the home has none, and leave the home logged in.

    `name` is the name of a new account, and `address` that of a new tracker. Returns the options with the invite's
    cluster, and whether the join awaits an admin's approval. Raises `TrimaranError`, `TrackerError` and
    `ConfigError`.
    """
    home = options.home_folder
    options, link = await _choose_tracker(options, link)
    with _staging_folder(home / f"joining-{link.pin}") as staging:
        candidate = await _with_cluster_of(options, link, staging)
        # `account` is set if the home must log in with it afterwards.
        account, asked = None, False
        if link.type == "device":
            account = await _add_device(candidate, link, staging, on_note)
            if account is None:  # The invite was not used, so its address is not trusted.
                candidate = options
        elif load_sign_in(home) is None:  # A group or tracker invite, in a home without a login.
            candidate, account, asked = await _redeem_signed_out(
                options, candidate, link, name, address, staging, on_note
            )
            _move_into_home(home, staging, account)
        elif link.type == "tracker":
            candidate = await join_as_tracker(candidate, link, address)
        else:
            answer = await _join_group(candidate, link)
            candidate = _drop_address_if_void(options, candidate, answer, on_note)
            asked = answer.asked
        if save_trackers(candidate) is None:  # The home already lists trackers.
            replace_trackers(candidate)
        delete_login(staging)  # This lets `_staging_folder` remove the folder.
    options = replace(options, trackers=candidate.trackers)
    if account is not None:
        await call_daemon(options, lambda client: client.account._sign_in(account.user, None))
    return options, asked


@asynccontextmanager
async def inviter_client(options: HomeOptions, link: InviteLink) -> AsyncIterator[TrackerClient]:
    """Yield a client of the invite's cluster, and save nothing in the home. Raises `TrimaranError` and `TrackerError`."""
    options, link = await _choose_tracker(options, link)
    with _staging_folder(options.home_folder / f"checking-{link.pin}") as staging:
        candidate = await _with_cluster_of(options, link, staging)
        async with TrackerClient([link.tracker], ca=candidate.ca_file) as client:
            yield client


async def _choose_tracker(options: HomeOptions, link: InviteLink) -> tuple[HomeOptions, InviteLink]:
    """Return the link with an address that responds, and the options without any addresses that were meant for it."""
    if options.tracker_urls and options.ca_file is None and saved_login(options.home_folder) is None:
        # The recipient knows better addresses than the invite, whose pin still identifies the cluster.
        first, *others = map(tracker_url, options.tracker_urls)
        link, options = (
            link._replace(tracker=first, other_trackers=tuple(others)),
            replace(options, trackers=""),
        )
    return options, link._replace(tracker=await first_reachable_url(link))


@contextmanager
def _staging_folder(folder: Path) -> Iterator[Path]:
    """Create the folder. On exit, remove it and any parents created for it, unless it still holds an account."""
    made = [path for path in (folder, *folder.parents) if not path.exists()]
    for path in reversed(made):
        make_private_folder(path)
    try:
        yield folder
    finally:
        if saved_login(folder) is None:
            shutil.rmtree(folder, ignore_errors=True)
            for path in made:
                with suppress(OSError):  # The folder is no longer empty.
                    path.rmdir()


async def _with_cluster_of(options: HomeOptions, link: InviteLink, staging: Path) -> HomeOptions:
    """Return the candidate options, which point to the invite's cluster.

    If trackers are configured, their CA must match the pin. Otherwise the CA is fetched from the invite's
    tracker, checked against the pin, and staged. Raises `TrimaranError` if either belongs to another cluster.
    """
    if options.tracker_urls:
        # An account in the invite's cluster would overwrite the home's login key.
        would_lose_account = saved_login(options.home_folder) is not None and not is_cluster_of_home(options)
        if matches_ca_pin(options, link) and not would_lose_account:
            return await _with_address_of(options, link)
        other = "this home" if matches_ca_pin(options, link) else "the configured trackers"
        raise ConflictError(
            f"The invite belongs to a different cluster than {other}. Nothing was sent.",
            code="other-cluster",
            hint="Omit --trackers, --ca and --config, and unset TRIMARAN_TRACKERS.",
        )
    try:
        pem = await fetch_ca(link)
    except WrongClusterError:
        raise DeniedError(
            f"The tracker at {link.tracker} belongs to a different cluster. Nothing was sent.",
            code="other-cluster",
            hint="Ask for a new invite.",
        ) from None
    write_durably(saved_ca_path(staging), pem)
    return replace(options, trackers=link.tracker, ca=saved_ca_path(staging).as_posix())


async def _with_address_of(options: HomeOptions, link: InviteLink) -> HomeOptions:
    """Add the invite's address to the options if a tracker of the cluster responds there, as it may have moved.

    A successful redemption would not prove the address, because any tracker may have handled the request.
    """
    try:
        async with tracker_client(options) as client:
            await client.with_timeout(TRACKER_SECONDS_MAX).status(at=link.tracker)
    except TrackerError:
        return options
    return options.with_trackers(link.tracker, *options.tracker_urls)


async def _join_group(options: HomeOptions, link: InviteLink) -> GroupEntryResponse:
    async with signed_in(options) as account:
        return await account.write(
            ("enter", link.subject),
            lambda key: account.trackers.with_idempotency_key(key).enter_group(link.subject, link.secret),
        )


def _drop_address_if_void(
    before: HomeOptions, candidate: HomeOptions, answer: GroupEntryResponse, on_note: OnNote
) -> HomeOptions:
    """Return the options to save: `before` if the invite was not valid, and otherwise `candidate`.

    An existing member succeeds with any secret, so the address of an invalid invite may be an attacker's proxy.
    """
    if not answer.is_invite_void or not before.tracker_urls:
        return candidate
    if set(candidate.tracker_urls) != set(before.tracker_urls):
        on_note("The invite is no longer valid, so its address was not saved.")
    return before


async def _add_device(
    options: HomeOptions, link: InviteLink, staging: Path, on_note: OnNote
) -> SavedLogin | None:
    """Redeem a device invite and save the login key in the home. Return None if already logged in."""
    home = options.home_folder
    check_home_owner(home, options.tracker_urls, link.subject)
    if await _is_signed_in(options):
        on_note("This home is already logged in, so the invite was not used.")
        return None
    account = await _redeem_device_invite(options, link, staging)
    _move_into_home(home, staging, account)
    return account


async def _redeem_device_invite(options: HomeOptions, link: InviteLink, staging: Path) -> SavedLogin:
    account = saved_login(staging)  # An interrupted command may have redeemed the invite already.
    if account is None or account.user != link.subject or not await _can_log_in(options, account):
        account = _stage_login(options.home_folder, staging, link.subject)
        try:
            async with tracker_client(options) as client:
                await client.with_login(account.login).redeem_device_invite(link.subject, link.secret)
        except TrackerError as error:
            if error.outcome == "definite":
                delete_login(staging)
            raise
    return account


def _stage_login(home: Path, staging: Path, user: str) -> SavedLogin:
    """Stage a new login key, together with a new peer key if the home has none."""
    key_file = home / KEY_FILE if (home / KEY_FILE).exists() else staging / KEY_FILE
    return save_pending_login(
        staging, user, new_login(certificates.load_or_make_key(key_file), device_name())
    )


def _move_into_home(home: Path, staging: Path, account: SavedLogin) -> None:
    if (staging / KEY_FILE).exists() and not (home / KEY_FILE).exists():
        (staging / KEY_FILE).replace(home / KEY_FILE)
    save_pending_login(home, account.user, account.login.file.read_bytes())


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


async def _redeem_signed_out(
    before: HomeOptions,
    options: HomeOptions,
    link: InviteLink,
    name: str | None,
    address: NodeAddress,
    staging: Path,
    on_note: OnNote,
) -> tuple[HomeOptions, SavedLogin, bool]:
    """Redeem the invite with the home's saved account in this cluster, or else with a new account.

    `link` is a group invite or a tracker invite. `before` holds the options without the invite's address.
    Returns the options to save, the account, and whether the join awaits approval. The caller moves the
    account into the home.
    """
    home = options.home_folder

    # Case 1: a saved account still works. One staged by an interrupted command comes first.
    account = saved_login(staging) or saved_login(home)
    if account is not None and await _can_log_in(options, account):
        if link.type == "tracker":
            return await join_as_tracker(options, link, address), account, False
        async with tracker_client(options) as client:
            trackers = client.with_login(account.login)
            own_groups = (await trackers.list_own_groups()).groups
            has_asked = any(group.name == link.subject and group.requested for group in own_groups)
            if has_asked and saved_login(staging):
                return options, account, True  # An interrupted command has redeemed the invite already.
            answer = await trackers.enter_group(link.subject, link.secret)
            return _drop_address_if_void(before, options, answer, on_note), account, answer.asked

    # Case 2: without `name`, a tracker invite adds this device to the account of its creator, `subject`.
    # The same secret then also serves as a device invite. `subject` is "" if there is no such account.
    if name is None and link.type == "tracker" and link.subject:
        check_home_owner(home, options.tracker_urls, link.subject)
        # This must come first, because adding the node consumes the invite.
        account = await _redeem_device_invite(options, link, staging)
        return await join_as_tracker(options, link, address), account, False

    # Case 3: register a new account and redeem the invite in one request. The login key is staged first, so
    # that case 1 finds it if the response is lost.
    if name is None:
        raise name_required_error(f"Add it: {command_line('join', name='NAME')}")
    check_home_owner(home, options.tracker_urls, name)
    account = _stage_login(home, staging, name)
    try:
        if link.type == "tracker":
            return await join_as_tracker(options, link, address, account.user, account.login), account, False
        async with tracker_client(options) as client:
            answer = await client.with_login(account.login).register_with_invite(
                link.subject, link.secret, name
            )
        return options, account, answer.asked
    except (ConfigError, TrackerError) as error:
        if isinstance(error, ConfigError) or error.outcome == "definite":
            delete_login(staging)
        if isinstance(error, ApiProblem) and (error.code, error.problem.field) == ("conflict", "user"):
            taken = translate_tracker_error(error)
            taken.hint = f"Choose another name. If the account is yours, you need a device invite. {DEVICE_INVITE_HINT}"
            if link.type == "tracker" and link.subject == name:
                taken.hint = "Choose another name. If the account is yours, omit --name."
            raise taken from error
        raise


async def _can_log_in(options: HomeOptions, account: SavedLogin) -> bool:
    """Log in with a saved login key. Return False if the trackers do not list it."""
    try:
        async with tracker_client(options) as client:
            await client.with_login(account.login).log_in(account.user)
    except TrackerError as error:
        if error.code != "bad-credentials":
            raise
        return False
    return True
