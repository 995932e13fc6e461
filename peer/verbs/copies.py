"""The verbs for keepers, for the copies of a group's files, and for the removed files that keepers hold."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec

from cluster.api import types as t
from peer.home.records import GroupKey
from peer.verbs import groups
from peer.verbs.host import Host, performs
from state_machine.limits import KEEPERS_PER_GROUP_MAX
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import (
    ConflictError,
    DeniedError,
    NotFoundError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
    usage_error,
)
from trimaran.formatting import format_count, format_names, format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.values import parse_shared_name
from trimaran.verbs.copies import Copies
from trimaran.verbs.files import Files

WAIT_SECONDS: Final = 0.25  # between two questions of `share --wait` to the trackers, at first
WAIT_SECONDS_MAX: Final = 2.0
GROUPS_JUDGED_MAX: Final = 50  # by `status`
RISK_SECONDS_MAX: Final = 5.0


# --- this peer as a keeper ----------------------------------------------------------------------


@performs(Client.keep)
async def keep(
    host: Host, group: str, folder: Path | None, room_bytes: Annotated[int, msgspec.Meta(ge=0)] | None
) -> r.KeepReport:
    engine = await host.engine()
    await groups.read(host, lambda _: engine.agent.ensure_token(group))
    key = GroupKey(group, engine.agent.credentials.require_group_id(group))
    folder = folder or engine.keepers.folder_of(key) or Path(f"~/Trimaran/{group}-kept").expanduser()
    folder = Path(await asyncio.to_thread(os.path.realpath, folder))
    await engine.keepers.check_folder(key, folder)
    await asyncio.to_thread(folder.mkdir, parents=True, exist_ok=True)  # before the group counts on it
    await groups.write(host, ("keep", group), lambda at, key: at.put_keeper(group, engine.peer_id, key=key))
    if room_bytes is None:
        before = engine.keepers.by_group.get(group)
        room_bytes = before.keeping.room_bytes if before is not None else 0
    return await engine.keepers.keep(key, folder, room_bytes)


@performs(Client.unkeep)
async def unkeep(host: Host, group: str) -> None:
    engine = await host.engine()
    if group not in engine.keepers.by_group:
        raise NotFoundError(
            f"This peer does not keep {group}.",
            code="not-kept",
            hint=f"See what it keeps: {command_line('keep')}",
        )
    with suppress(NotFoundError, DeniedError):  # the trackers have ended it already
        await groups.write(
            host, ("unkeep", group), lambda at, key: at.remove_keeper(group, engine.peer_id, key=key)
        )
    await engine.keepers.unkeep(group)


@performs(Client.kept)
async def kept(host: Host) -> list[r.KeepReport]:
    return await (await host.session()).kept()


# --- the keepers of a group ---------------------------------------------------------------------


@performs(Copies.keepers)
async def keepers(host: Host, group: str) -> t.KeepersAnswer:
    return await groups.read(host, lambda at: at.list_keepers(group))


@performs(Copies.set)
async def set_copies(
    host: Host, group: str, copies: Annotated[int, msgspec.Meta(ge=1, le=KEEPERS_PER_GROUP_MAX)]
) -> t.Done:
    action = ("copies", group, str(copies))
    return await groups.write(host, action, lambda at, key: at.set_copies(group, copies, key=key))


async def _find_keeper(host: Host, group: str, typed: str) -> str:
    """Return the peer id. Names are not unique among users, so one that two keepers have is refused."""
    found = [
        each
        for each in (await keepers(host, group)).keepers
        if typed in (each.computer, f"{each.user}/{each.computer}")
        or (len(typed) > 7 and each.peer_id.startswith(typed))
    ]
    see = f"See its keepers: {command_line('group keepers', group)}"
    if not found:
        raise NotFoundError(f"{group} has no keeper {typed}.", code="not-found", hint=see)
    if len(found) > 1:
        raise usage_error(
            f"{group} has several keepers {typed}. Nothing was changed.", f"Write USER/COMPUTER. {see}"
        )
    return found[0].peer_id


@performs(Copies.accept_keeper)
async def accept_keeper(host: Host, group: str, keeper: str) -> t.Done:
    peer_id = await _find_keeper(host, group, keeper)
    action = ("accept-keeper", group, peer_id)
    return await groups.write(host, action, lambda at, key: at.accept_keeper(group, peer_id, key=key))


@performs(Copies.remove_keeper)
async def remove_keeper(host: Host, group: str, keeper: str) -> t.Done:
    peer_id = await _find_keeper(host, group, keeper)
    action = ("remove-keeper", group, peer_id)
    return await groups.write(host, action, lambda at, key: at.remove_keeper(group, peer_id, key=key))


def _name(keeper: t.KeeperView) -> str:
    return f"{keeper.user}/{keeper.computer}"


# --- what could be lost -------------------------------------------------------------------------


@performs(Copies.last)
async def last_copies(host: Host, group: str, name: str | None, computer: str) -> r.LastCopies:
    own = (await (await host.session()).status()).peer_id
    if name is None:
        risk = await groups.read(
            host, lambda at: at.show_risk(group, only_on=own if computer == "this" else computer)
        )
        return r.LastCopies(group=group, files=risk.at_risk, names=risk.names)
    holders = (await groups.read(host, lambda at: at.list_copies(group, name))).holders
    is_last = [(each.peer_id, each.kept) for each in holders] == [(own, False)]
    return r.LastCopies(group=group, files=int(is_last), names=[name] if is_last else [])


async def safety_of(host: Host, names: list[str], nodes: dict[str, bool]) -> list[r.Safety]:
    """Say whether each of these groups can lose a computer. `nodes` says of each tracker whether it answers."""
    if sum(nodes.values()) - 1 > len(nodes) // 2:
        fault = ""
    elif silent := [node for node, answers in nodes.items() if not answers]:
        fault = f"its trackers need all that run now. Switch {format_names(silent)} on."
    else:
        fault = f"it has {format_count(len(nodes), 'tracker')}, and needs three. "
        has_own = has_tracker(host.options.home_folder)
        fault += f"{'To add one' if has_own else 'Who runs one can add another'}: {command_line('invite', tracker=True)}"
    found = []
    with suppress(TrimaranError):  # trackers of earlier builds know no copies
        async with host.account() as account:
            for group in names[:GROUPS_JUDGED_MAX]:
                found.append(
                    _safety(group, await account.trackers.within(RISK_SECONDS_MAX).show_risk(group), fault)
                )
    return found


def _safety(group: str, risk: t.RiskAnswer, trackers_fault: str) -> r.Safety:
    """`trackers_fault` is why the cluster cannot lose a tracker, with its cure; "" if it can."""
    if risk.at_risk:
        names = (
            format_names(risk.names)
            if risk.at_risk == len(risk.names)
            else format_count(risk.at_risk, "file")
        )
        fault = f"{names} {'is' if risk.at_risk == 1 else 'are'} on fewer than two. {_cure(group, risk)}"
    else:
        fault = trackers_fault
    sentence = f"{group} cannot lose a computer: {fault}" if fault else f"{group} can lose any one computer."
    return r.Safety(
        group=group, can_lose_computer=not fault, files=risk.files, at_risk=risk.at_risk, sentence=sentence
    )


def _cure(group: str, risk: t.RiskAnswer) -> str:
    counting = [each for each in risk.keepers if each.counts]
    computers = len({each.machine for each in counting})
    if computers < 2:
        if waiting := next((each for each in risk.keepers if not each.accepted), None):
            return (
                f"An admin can accept a keeper: {command_line('group keepers', group, accept=_name(waiting))}"
            )
        if silent := next((each for each in risk.keepers if not each.counts and each.off_since), None):
            return f"Switch {_name(silent)} on, or on another computer: {command_line('keep', group)}"
        return f"On another computer that is usually on: {command_line('keep', group)}"
    if risk.copies < 2:
        return f"An admin can ask for more copies: {command_line('group copies', group, '2')}"
    if full := next((each for each in counting if each.full), None):
        return f"{_name(full)} is full. There: {command_line('keep', group, room='SIZE')}"
    if risk.offline:
        return f"Switch on the computer that has it: {command_line('info', f'{group}/NAME')}"
    off = [_name(each) for each in counting if each.off_since]
    return f"Switch {format_names(off)} on." if off else "The keepers are fetching."


async def require_other_keeper(host: Host, group: str) -> None:
    """Raise TrimaranError unless a keeper on another computer counts."""
    machine = (await host.engine()).agent.announcer.machine
    listed = [] if await groups.is_missing(host, group) else (await keepers(host, group)).keepers
    if not any(each.counts and each.machine != machine for each in listed):
        raise ConflictError(
            f"{group} has no keeper on another computer, so there is nothing to wait for. Nothing was shared.",
            code="no-keeper",
            hint=f"Share it without --wait. Or first, on a computer that is usually on: {command_line('keep', group)}",
        )


async def wait_for_keepers(
    host: Host, shared: r.ShareReport, timeout_seconds: float | None, on_progress: r.OnProgress
) -> int:
    """Return how many keepers hold a version, when that is as many as the group wants. Raises TrimaranError."""
    group, name, pause_seconds = shared.group, shared.name, WAIT_SECONDS
    if shared.is_waiting:
        raise UnfinishedError(
            f"No tracker answers any more, so no keeper has {group}/{name}. It is shared when one is back.",
            code="unfinished",
            hint="Leave this computer on, and repeat the command then.",
        )
    waiting = r.Progress(
        group=group,
        name=name,
        state=r.State.WAITING,
        done_bytes=0,
        size_bytes=0,
        message="no tracker answers",
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds):
            while True:
                with suppress(UnavailableError):
                    answer = await groups.read(
                        host, lambda at: at.list_copies(group, name, version=shared.version)
                    )
                    if _is_kept(shared, answer, (await host.engine()).agent.announcer.machine):
                        return answer.copies.kept
                    waiting = await _progress(host, shared, answer)
                on_progress(waiting)
                await asyncio.sleep(pause_seconds := min(pause_seconds * 1.1, WAIT_SECONDS_MAX))
    raise UnfinishedError(
        f"{group}/{name} is shared, but the wait has ended early: {waiting.message}.",
        code="timeout",
        hint=f"Leave this computer on. To see how far the keepers are: {command_line('info', f'{group}/{name}')}",
    )


def _is_kept(shared: r.ShareReport, answer: t.CopiesAnswer, machine: str) -> bool:
    """`machine` is the id of this computer. Raises TrimaranError if waiting would not help."""
    group, name, copies = shared.group, f"{shared.group}/{shared.name}", answer.copies
    if not answer.holders:
        raise ConflictError(
            f"{name} has changed before the keepers had version {shared.version}.",
            code="source-changed",
            hint="Share it again with --replace and --wait when nothing writes to it.",
        )
    if copies.kept < copies.wanted:
        return False
    if not any(each.kept and each.machine != machine for each in answer.holders):
        raise ConflictError(
            f"{name} is shared, but no keeper on another computer holds it.",
            code="no-keeper",
            hint=f"Leave this computer on, and see what the group lacks: {command_line('group keepers', group)}",
        )
    return True


async def _progress(host: Host, shared: r.ShareReport, answer: t.CopiesAnswer) -> r.Progress:
    """Count the pieces of the keepers that are furthest, and name those that are off or full."""
    group, name, copies = shared.group, shared.name, answer.copies
    done = {each.peer_id for each in answer.holders if each.kept}
    others = [
        each for each in (await keepers(host, group)).keepers if each.counts and each.peer_id not in done
    ]
    swarm = await groups.read(host, lambda at: at.show_swarm(group, name, manifest_id=shared.manifest_id))
    coming = {each.peer_id for each in others}
    pieces = sorted(each.pieces for each in swarm.peers if each.peer_id in coming and not each.complete)
    parts = copies.kept + sum(pieces[copies.kept - copies.wanted :]) / max(1, shared.pieces)
    notes = [
        f"{copies.kept} of {format_count(copies.wanted, 'keeper')} {'has' if copies.kept == 1 else 'have'} it"
    ]
    notes += [f"{_name(each)} is full" for each in others if each.full]
    notes += [
        f"{_name(each)} is off since {format_time(each.off_since)}" for each in others if each.off_since
    ]
    return r.Progress(
        group=group,
        name=name,
        state=r.State.WAITING,
        done_bytes=round(shared.size_bytes * parts / copies.wanted),
        size_bytes=shared.size_bytes,
        message="; ".join(notes),
    )


# --- removed files ------------------------------------------------------------------------------


@performs(Files.removed)
async def removed(host: Host, group: str) -> list[t.RemovedView]:
    return [
        each for each in (await groups.read(host, lambda at: at.list_removed(group))).files if not each.purged
    ]


@performs(Files.restore)
async def restore(
    host: Host, shared: str, file_id: Annotated[int, msgspec.Meta(ge=0)] | None, forgotten: bool
) -> t.FileView:
    group, name = parse_shared_name(shared)
    if forgotten:
        own = (await host.engine()).keepers
        return await own.publish_forgotten(own.forgotten(group, name))
    action = ("restore", group, f"{name}/{file_id}")
    return (
        await groups.write(
            host, action, lambda at, key: at.restore_file(group, name, file_id=file_id, key=key)
        )
    ).file


@performs(Files.purge)
async def purge(
    host: Host, shared: str, file_id: Annotated[int, msgspec.Meta(ge=0)] | None, forgotten: bool
) -> r.Done:
    group, name = parse_shared_name(shared)
    if forgotten:
        own = (await host.engine()).keepers
        await own.delete_forgotten(own.forgotten(group, name))
        return r.Done(revision=None)
    done = await groups.write(
        host,
        ("purge", group, f"{name}/{file_id}"),
        lambda at, key: at.purge_file(group, name, file_id=file_id, key=key),
    )
    return r.Done(revision=done.revision)
