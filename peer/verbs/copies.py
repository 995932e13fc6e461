"""The verbs for keepers, for the copies of a group's files, and for the removed files that keepers hold."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.errors import translated_errors
from peer.home.records import GroupKey
from peer.verbs import groups
from peer.verbs.folders import require_folder
from peer.verbs.host import Host, performs
from state_machine import commands as c
from state_machine.names import is_peer_id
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
from trimaran.verbs.files import Files
from trimaran.verbs.replicas import Replicas

WAIT_SECONDS: Final = 0.25  # between two questions of `share --wait` to the trackers, at first
WAIT_SECONDS_MAX: Final = 2.0
GROUPS_JUDGED_MAX: Final = 50  # by `status`
RISK_SECONDS_MAX: Final = 5.0
NODE_SECONDS_MAX: Final = 2.0


# --- this peer as a keeper ----------------------------------------------------------------------


@performs(Replicas.add)
async def keep(
    host: Host, group: str, folder: Path | None, quota_bytes: Annotated[int, msgspec.Meta(ge=0)] | None
) -> r.KeepReport:
    engine = await host.engine()
    with translated_errors():
        await engine.agent.ensure_token(group)
    key = GroupKey(group, engine.agent.credentials.require_group_id(group))
    folder = folder or engine.keepers.folder_of(key) or Path(f"~/Trimaran/{group}-kept").expanduser()
    folder = Path(await asyncio.to_thread(os.path.realpath, folder))
    await asyncio.to_thread(require_folder, folder)
    await engine.keepers.check_folder(key, folder)
    await asyncio.to_thread(folder.mkdir, parents=True, exist_ok=True)  # before the group counts on it
    await host.write(c.PutKeeper(group, engine.peer_id))
    if quota_bytes is None:
        before = engine.keepers.by_group.get(group)
        quota_bytes = before.keeping.room_bytes if before is not None else 0
    return await engine.keepers.keep(key, folder, quota_bytes)


@performs(Replicas.remove)
async def remove_replica(host: Host, group: str, device: str | None) -> None:
    if device is not None:
        peer_id = await _find_keeper(host, group, device)
        await host.write(c.RemoveKeeper(group, peer_id))
        return
    engine = await host.engine()
    if group not in engine.keepers.by_group:
        raise NotFoundError(
            f"This peer does not keep {group}.",
            code="not-kept",
            hint=f"See what it keeps: {command_line('replica list')}",
        )
    with suppress(NotFoundError, DeniedError):  # the trackers have ended it already
        await host.write(c.RemoveKeeper(group, engine.peer_id))
    await engine.keepers.unkeep(group)


@performs(Replicas.local)
async def kept(host: Host) -> list[r.KeepReport]:
    return await (await host.session()).kept()


# --- the keepers of a group ---------------------------------------------------------------------


@performs(Replicas.list)
async def keepers(host: Host, group: str) -> t.KeepersAnswer:
    return await host.read(t.ListKeepers(group))


async def _find_keeper(host: Host, group: str, typed: str) -> str:
    """Return the peer id. Names are not unique among users, so one that two keepers have is refused."""
    listed = (await keepers(host, group)).keepers
    # A whole id comes first: a member could give it to their own computer as its name.
    found = [each for each in listed if each.peer_id == typed] or [
        each
        for each in listed
        if typed in (each.computer, f"{each.user}/{each.computer}")
        or (len(typed) > 7 and each.peer_id.startswith(typed))
    ]
    see = f"See its keepers: {command_line('replica list', group)}"
    if not found:
        raise NotFoundError(f"{group} has no keeper {typed}.", code="not-found", hint=see)
    if len(found) > 1:
        raise usage_error(
            f"{group} has several keepers {typed}. Nothing was changed.", f"Write USER/COMPUTER. {see}"
        )
    return found[0].peer_id


@performs(Replicas.approve)
async def accept_keeper(host: Host, group: str, device: str) -> t.Done:
    peer_id = await _find_keeper(host, group, device)
    return await host.write(c.AcceptKeeper(group, peer_id))


def _name(keeper: t.KeeperView | t.HolderView) -> str:
    return f"{keeper.user}/{keeper.computer}"


# --- what could be lost -------------------------------------------------------------------------


@performs(Replicas.last_copies)
async def last_copies(host: Host, group: str, computer: str) -> r.LastCopies:
    if computer == "this":
        computer = (await (await host.session()).status()).peer_id
    elif computer != "all" and not is_peer_id(computer):
        computer = await _find_keeper(host, group, computer)
    last = await host.read(t.CountLastCopies(group, None if computer == "all" else computer))
    return r.LastCopies(
        group=group,
        files=last.files,
        names=last.names,
        earlier_versions=last.earlier_versions,
        removed_files=last.removed_files,
    )


async def refuse_last_copy(host: Host, group: str, name: str) -> None:
    """Raise ConflictError if only this peer shares a file. Trackers that cannot tell are no obstacle."""
    own, holders = (await host.engine()).peer_id, []
    with suppress(TrimaranError):
        async with host.account() as account:
            holders = (await account.trackers.within(RISK_SECONDS_MAX).list_copies(group, name)).holders
    is_shared_here = any(each.peer_id == own and not each.kept for each in holders)
    if is_shared_here and not any(each.counts for each in holders if each.peer_id != own):
        raise ConflictError(
            f"This computer has the last copy of {name} in {group}.",
            code="last-copy",
            hint="Nothing was changed. Let another computer get it first, or pass `force`.",
        )


class _Fault(NamedTuple):
    reason: str
    cure: str


async def trackers_fault(host: Host, nodes: list[t.NodeView]) -> _Fault | None:
    """Say why the cluster cannot lose a computer, and what cures that; None if it can."""
    voters = [each for each in nodes if each.role not in ("learner", "removed")]
    running = [each for each in voters if each.reachable]
    computers = await _computers_of(host, running)
    most = max(computers, key=computers.count, default="")
    together = [node for node, computer in zip(running, computers, strict=True) if computer == most]
    if len(running) - len(together) > len(voters) // 2:
        return None
    has_own = await asyncio.to_thread(has_tracker, host.options.home_folder)
    there = "" if has_own else " on a computer with a tracker"
    invite = command_line("invite create", tracker=True)
    if silent := next((each for each in voters if not each.reachable), None):
        return _Fault(
            f"the tracker {silent.id} at {_host_of(silent)} does not answer",
            "Switch its computer on. If it is lost for "
            f"good, type{there} `{command_line('cluster remove', silent.id)}`, and then for a new one: {invite}",
        )
    if len(voters) < 3:
        return _Fault(
            f"it has {format_count(len(voters), 'tracker')}, and needs three",
            f"To add one, type{there}: {invite}",
        )
    spare = min(reversed(together), key=lambda node: node.role == "leader")  # a leader cannot be removed
    return _Fault(
        f"the trackers {format_names([each.id for each in together])} run on one computer",
        f"Type{there} `{invite}`, "
        f"use the link on a computer that has none, and then type: {command_line('cluster remove', spare.id)}",
    )


async def _computers_of(host: Host, nodes: list[t.NodeView]) -> list[str]:
    """Ask each node for its computer. One that does not tell is known by the host in its address."""

    async def ask(client: TrackerClient, node: t.NodeView) -> str:
        with suppress(TrackerError):
            return (await client.within(NODE_SECONDS_MAX).status(at=node.address)).machine
        return ""

    async with host.trackers() as client:
        told = await asyncio.gather(*(ask(client, node) for node in nodes))
    pairs = list(zip(map(_host_of, nodes), told, strict=True))
    at_host = {address: machine for address, machine in pairs if machine}
    return [machine or at_host.get(address, address) for address, machine in pairs]


def _host_of(node: t.NodeView) -> str:
    return urlsplit(node.address).hostname or node.address


@performs(Replicas.redundancy)
async def safety(host: Host, group: str) -> r.Safety:
    async with host.account() as account:
        trackers = account.trackers.within(RISK_SECONDS_MAX)
        nodes, risk = (await trackers.status()).nodes, await trackers.show_risk(group)
    return _safety(group, risk, await trackers_fault(host, nodes))


async def safety_of(host: Host, names: list[str], of_trackers: _Fault | None) -> list[r.Safety]:
    """Say whether each of these groups can lose a computer. `of_trackers` is what `trackers_fault` says."""
    found = []
    with suppress(TrimaranError):  # The rest of the status is useful without this report.
        async with host.account() as account:
            for group in names[:GROUPS_JUDGED_MAX]:
                risk = await account.trackers.within(RISK_SECONDS_MAX).show_risk(group)
                found.append(_safety(group, risk, of_trackers))
    return found


def _safety(group: str, risk: t.RiskAnswer, of_trackers: _Fault | None) -> r.Safety:
    """A person's copy may change at any moment. So two running keepers must hold each version that any computer has."""
    if fault := _copies_fault(group, risk) or of_trackers:
        sentence = f"{group} cannot lose a computer: {fault.reason}. {fault.cure}"
    else:
        lost = (
            f"{format_count(risk.lost, 'earlier version')} {'is' if risk.lost == 1 else 'are'} lost already"
        )
        sentence = f"{group} can lose any one computer{f', but {lost}' if risk.lost else ''}."
    return r.Safety(
        group=group,
        can_lose_computer=not fault,
        files=risk.files,
        at_risk=risk.at_risk,
        sentence=sentence,
        waiting_keepers=[_name(each) for each in risk.keepers if not each.accepted],
        reason=fault.reason if fault else "",
        needs_keeper=bool(fault and fault.cure == _another_keeper(group, risk)),
    )


def _copies_fault(group: str, risk: t.RiskAnswer) -> _Fault | None:
    """Say what the copies lack, and what cures that."""
    weak, counting = risk.weakest, [each for each in risk.keepers if each.counts]
    if weak and weak.is_claimed:
        step = "Share it again if no keeper fetches it." if counting else _another_keeper(group, risk)
        return _Fault(
            f"only readers or access keys say that they have {weak.name}, and their copies do not count", step
        )
    if weak and not weak.holder:
        return _Fault(
            f"no computer has {weak.name} as it was shared last",
            f"Share it again, or {_do_without(group, weak)}",
        )
    if len({each.machine for each in counting}) < 2:
        if counting:
            fault = f"it needs two keepers, and only {_name(counting[0])} keeps it"
        else:
            none = "none that works" if risk.keepers else "none"
            fault = f"it needs two keepers (computers that store its files), and has {none}"
        return _Fault(fault, _another_keeper(group, risk))
    if risk.copies < 2:
        return _Fault(
            "it wants only one copy",
            f"An admin can ask for more: {command_line('group config', group, 'replication_factor', '2')}",
        )
    running = {each.machine for each in counting if not each.off_since}
    if len(running) < 2:
        off = [each for each in counting if each.machine not in running]
        return _Fault("fewer than two of its keepers run", _switch_on_or_remove(group, off))
    if not weak or not (holder := weak.holder):
        return None
    what = weak.name if weak.is_current else f"version {weak.version} of {weak.name}"
    more = f" and {format_count(risk.weak - 1, 'other file')}" if risk.weak > 1 else ""
    fault = f"fewer than two running keepers hold {what}{more}"
    # While a running peer has it, the others fetch it, unless they wait for a keeper that still counts.
    awaited = {each.peer_id for each in weak.off if each.kept or holder.off_since}
    if off := [each for each in risk.keepers if each.accepted and each.peer_id in awaited]:
        return _Fault(fault, _switch_on_or_remove(group, off))
    if holder.off_since:
        lost = "If it is lost for good" if len(weak.off) < 2 else "If all that have it are lost for good"
        names = format_names(sorted(map(_name, weak.off or [holder])))
        return _Fault(fault, f"Switch {names} on. {lost}, an admin can {_do_without(group, weak)}")
    if len({each.machine for each in counting if not each.full and not each.off_since}) >= 2:
        return _Fault(
            fault, f"They are fetching. If this lasts, ask on each keeper why: {command_line('replica list')}"
        )
    if full := next((each for each in counting if each.full), None):
        room = command_line("replica add", group, quota="SIZE")
        return _Fault(fault, f"{_name(full)} is full. Make room on its disk, or type there: {room}")
    return _Fault(fault, _another_keeper(group, risk))


def _switch_on_or_remove(group: str, off: list[t.KeeperView]) -> str:
    names = sorted(map(_name, off))
    return (
        f"Switch {format_names(names)} on. If {names[0] if names[1:] else 'it'} is lost for good, "
        f"an admin types: {command_line('replica remove', group, names[0])}"
    )


def _do_without(group: str, weak: t.WeakVersion) -> str:
    """Say how the group goes on without a version."""
    shared = f"{group}/{weak.name}"
    if not weak.is_current:
        return f"give that version up: {command_line('rm', f'{shared}@{weak.version}')}"
    if weak.last_held:
        return f"go back: {command_line('restore', f'{shared}@{weak.last_held}')}"
    return f"give the file up: {command_line('rm', shared)}"


def _another_keeper(group: str, risk: t.RiskAnswer) -> str:
    """A keeper helps only on a computer that has none yet."""
    taken = {each.machine for each in risk.keepers if each.counts}
    for each in risk.keepers:
        if not each.accepted and not each.off_since and each.machine not in taken:
            return (
                f"An admin can accept one that waits: {command_line('replica approve', group, _name(each))}"
            )
    off = sorted(_name(each) for each in risk.keepers if each.accepted and each.off_since)
    first = f"Switch {format_names(off)} on, or type" if off else "Type"
    return f"{first} on another computer that is usually on: {command_line('replica add', group)}"


async def require_other_keeper(host: Host, group: str) -> None:
    """Raise TrimaranError unless a keeper on another computer counts."""
    machine = (await host.engine()).agent.announcer.machine
    listed = [] if await groups.is_missing(host, group) else (await keepers(host, group)).keepers
    if not any(each.counts and each.machine != machine for each in listed):
        raise ConflictError(
            f"{group} has no keeper on another computer, so there is nothing to wait for. Nothing was shared.",
            code="no-keeper",
            hint=f"Share it without --wait. Or first, on a computer that is usually on: {command_line('replica add', group)}",
        )


async def wait_for_keepers(
    host: Host, shared: r.ShareReport, timeout_seconds: float | None, on_progress: r.OnProgress
) -> r.ShareReport:
    """Return when as many keepers hold a version as the group wants. Raises TrimaranError."""
    engine, group, name, pause_seconds = await host.engine(), shared.group, shared.name, WAIT_SECONDS
    published = engine.waiting_shares.task_of(group, name) if shared.is_waiting else None
    waiting = r.Progress(
        group=group,
        name=name,
        state=r.State.WAITING,
        done_bytes=0,
        size_bytes=0,
        message="no tracker answers; it is shared when one is back" if published else "no tracker answers",
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds):
            if shared.is_waiting:
                while published and not published.done():
                    on_progress(waiting)
                    await asyncio.wait({published}, timeout=WAIT_SECONDS)  # the share outlasts this call
                shared = _published(shared, published)
                waiting = msgspec.structs.replace(waiting, message="no keeper has it yet")
            while True:
                with suppress(UnavailableError):
                    answer = await host.read(t.ListCopies(group, name, version=shared.version))
                    if _is_kept(shared, answer, engine.agent.announcer.machine):
                        return msgspec.structs.replace(shared, keepers=answer.copies.kept)
                    waiting = await _progress(host, shared, answer)
                on_progress(waiting)
                await asyncio.sleep(pause_seconds := min(pause_seconds * 1.1, WAIT_SECONDS_MAX))
    if shared.is_waiting:
        raise UnfinishedError(
            f"{group}/{name} is not shared yet, because no tracker answered. This peer shares it when one is back.",
            code="timeout",
            hint=f"Leave this computer on, and its peer running: {command_line('start')}",
        )
    raise UnfinishedError(
        f"{group}/{name} is shared, but the wait has ended early: {waiting.message}.",
        code="timeout",
        hint=f"Leave this computer on. To see how far the keepers are: {command_line('ls', f'{group}/{name}', peers=True)}",
    )


def _published(queued: r.ShareReport, task: asyncio.Task[r.ShareReport | Exception] | None) -> r.ShareReport:
    """Return what has become of a share that waited for the trackers. Raises TrimaranError."""
    if task is None or task.cancelled():
        raise UnfinishedError(
            f"The wait for {queued.group}/{queued.name} has ended: another command has shared or unshared it, "
            "or the peer has signed in anew.",
            code="unfinished",
            hint=f"Leave this computer on, and see what it shares: {command_line('transfer list')}",
        )
    if isinstance(outcome := task.result(), Exception):
        raise outcome
    return outcome


def _is_kept(shared: r.ShareReport, answer: t.CopiesAnswer, machine: str) -> bool:
    """`machine` is the id of this computer. Raises TrimaranError if waiting would not help."""
    name, copies = f"{shared.group}/{shared.name}", answer.copies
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
            hint=f"Leave this computer on, and see what the group lacks: {command_line('status')}",
        )
    return True


async def _progress(host: Host, shared: r.ShareReport, answer: t.CopiesAnswer) -> r.Progress:
    """Count the keepers that have it, and name those that are off or full.

    Raises `ConflictError` if every replica has the version, but they report too few distinct devices.
    """
    group, name, copies = shared.group, shared.name, answer.copies
    done = {each.peer_id for each in answer.holders if each.kept}
    others = [
        each for each in (await keepers(host, group)).keepers if each.counts and each.peer_id not in done
    ]
    if not others and len(done) > copies.kept:
        raise ConflictError(
            f"{group}/{name} is shared, but some of its replicas report the same device, so they count as "
            f"{copies.kept} of {copies.wanted}.",
            code="same-device",
            hint=f"Keep this device on, and leave one replica per device: {command_line('replica list', group)}",
        )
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
        done_bytes=round(shared.size_bytes * copies.kept / copies.wanted),
        size_bytes=shared.size_bytes,
        message="; ".join(notes),
    )


# --- removed files ------------------------------------------------------------------------------


@performs(Files.deleted)
async def removed(host: Host, group: str) -> list[t.RemovedView]:
    return [each for each in (await host.read(t.ListRemoved(group))).files if not each.purged]


async def restore_deleted(
    host: Host, group: str, name: str, file_id: int | None, orphaned: bool
) -> t.FileView:
    if orphaned:
        own = (await host.engine()).keepers
        return await own.publish_forgotten(own.forgotten(group, name))
    return (await host.write(c.RestoreFile(group, name, file_id=file_id))).file


@performs(Client.purge)
async def purge(
    host: Host, shared: str, file_id: Annotated[int, msgspec.Meta(ge=0)] | None, orphaned: bool
) -> r.Done:
    group, name = parse_shared_name(shared)
    if orphaned:
        own = (await host.engine()).keepers
        await own.delete_forgotten(own.forgotten(group, name))
        return r.Done(revision=None)
    done = await host.write(c.PurgeFile(group, name, file_id=file_id))
    return r.Done(revision=done.revision)
