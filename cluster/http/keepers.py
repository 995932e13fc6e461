"""Handlers for keepers, for the copies of files, and for removed files. `dispatcher.py` calls them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final

from msgspec.structs import asdict
from prometheus_client.core import Metric

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.http.files import count_view, file_not_found
from cluster.http.groups import as_view, carry_out, require_member
from cluster.service.log_level import require_level
from cluster.service.metrics import gauge, gauge_by
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import commands as c
from state_machine import limits, queries
from state_machine.copies import Census
from state_machine.levels import COPIES_LEVEL
from state_machine.rules.history import group_row
from state_machine.state.rows import File, keeper_key, swarm_key
from state_machine.timestamps import rfc3339
from trimaran.hints import command_line

NAMES_SHOWN_MAX: Final = 5
SLICE_FILES: Final = 500  # that are counted before other tasks may run
DUTY_VERSIONS_MAX: Final = 2_000  # in one answer; the file that passes this number is the last


async def _census(service: Service, request: Request) -> Census:
    """Count for a member. Raises `ProblemError`, also while the cluster keeps no copies yet."""
    await require_level(service.consensus, service.machine, COPIES_LEVEL)
    await require_member(service, request)
    return service.census(request.group)


def _off_since(service: Service, census: Census, peer_id: str) -> str | None:
    off_ms = census.off_ms(peer_id)
    return rfc3339(service.wall_ms() - off_ms) if off_ms else None


def _computer(census: Census, peer_id: str) -> dict[str, str]:
    peer = census.peer(peer_id)
    return {
        "peer_id": peer_id,
        "user": peer.user,
        "computer": peer.name or peer_id[:12],
        "machine": peer.machine,
    }


# --- copies -------------------------------------------------------------------------------------


async def list_copies(service: Service, request: Request) -> t.CopiesAnswer:
    census, state, name = await _census(service, request), service.machine.state, request.params["name"]
    number = request.query_int("version")
    version = (
        state.files.get(request.group, name) if number is None else state.version(request.group, name, number)
    )
    if version is None:
        raise file_not_found(request)
    holders = [
        t.HolderView(
            **_computer(census, peer_id),
            off_since=_off_since(service, census, peer_id),
            kept=peer_id in census.keepers and census.keeps(peer_id, name, version),
        )
        for peer_id, _ in census.copies(name, version)
    ]
    service.row_rate.take(request.user, len(holders))
    return t.CopiesAnswer(copies=count_view(census, name, version), holders=holders)


async def _current_versions(service: Service, group: str) -> AsyncIterator[tuple[Census, str, File]]:
    """Yield the files of a group. The state may change between two of them, so each comes with its census."""
    names = sorted(service.machine.state.files.rows(group))
    for start in range(0, len(names), SLICE_FILES):
        await asyncio.sleep(0)
        if group not in service.machine.state.groups:
            return
        census = service.census(group)
        for name in names[start : start + SLICE_FILES]:
            if (file := service.machine.state.files.get(group, name)) is not None:
                yield census, name, file


async def show_risk(service: Service, request: Request) -> t.RiskAnswer:
    keepers, state, group = await list_keepers(service, request), service.machine.state, request.group
    service.row_rate.take(request.user, files := len(state.files.rows(group)))
    peer = request.query("only_on")
    only_on = set(state.peers_by_user.get(request.user, ())) if peer == "all" else {peer}
    names, offline = [], 0
    async for census, name, file in _current_versions(service, group):
        if census.is_only_on(only_on, name, file) if peer else census.is_at_risk(name, file):
            names.append(name)
            offline += not state.swarm_count(swarm_key(group, name, file.manifest_id)).seeders
    return t.RiskAnswer(
        **asdict(keepers), files=files, at_risk=len(names), offline=offline, names=names[:NAMES_SHOWN_MAX]
    )


async def set_copies(service: Service, request: Request) -> t.Done:
    command = c.SetCopies(request.group, request.body.copies, request.user, service.wall_ms())
    return await carry_out(service, request, command)


async def copy_metrics(service: Service) -> list[Metric]:
    """Count the keepers, and the files of the groups that have an accepted one. Other groups have not asked for copies."""
    keepers = Counter(dict.fromkeys(("online", "off", "silent", "full", "waiting"), 0))
    groups, at_risk, short = [], 0, 0
    for group, rows in service.machine.state.keepers.items():
        census = service.census(group)
        if any(each.is_accepted for each in rows.values()):
            groups.append(group)
        for peer_id, keeper in rows.items():
            if not keeper.is_accepted:
                keepers["waiting"] += 1
            elif census.off_ms(peer_id):
                keepers["silent" if census.is_silent(peer_id) else "off"] += 1
            else:
                keepers["full" if keeper.is_full else "online"] += 1
    for group in groups:
        async for census, name, file in _current_versions(service, group):
            at_risk += census.is_at_risk(name, file)
            short += census.kept(name, file) < census.wanted
    return [
        gauge_by("state", "trimaran_keepers", "Keepers of all groups", keepers),
        gauge("trimaran_files_at_risk", "Files on fewer than two computers, in groups with keepers", at_risk),
        gauge("trimaran_files_short", "Files that fewer keepers hold than their group wants", short),
    ]


# --- keepers ------------------------------------------------------------------------------------


async def list_keepers(service: Service, request: Request) -> t.KeepersAnswer:
    census, state = await _census(service, request), service.machine.state
    keepers = [
        t.KeeperView(
            **_computer(census, peer_id),
            accepted=keeper.is_accepted,
            counts=peer_id in census.keepers,
            full=keeper.is_full,
            off_since=_off_since(service, census, peer_id),
            files=len(state.claims.rows(keeper_key(request.group, peer_id))),
        )
        for peer_id, keeper in state.keepers.rows(request.group).items()
    ]
    return t.KeepersAnswer(copies=census.setting, wanted=census.wanted, keepers=keepers)


async def put_keeper(service: Service, request: Request) -> t.Done:
    command = c.PutKeeper(request.group, request.params["peer_id"], request.user, service.wall_ms())
    return await carry_out(service, request, command)


async def accept_keeper(service: Service, request: Request) -> t.Done:
    command = c.AcceptKeeper(request.group, request.params["peer_id"], request.user, service.wall_ms())
    return await carry_out(service, request, command)


async def remove_keeper(service: Service, request: Request) -> t.Done:
    command = c.RemoveKeeper(request.group, request.params["peer_id"], request.user, service.wall_ms())
    return await carry_out(service, request, command)


async def _own_keeper(service: Service, request: Request) -> Census:
    """Raises `ProblemError` unless the peer in the path is the caller's, and counts as a keeper."""
    census = await _census(service, request)
    peer = census.keepers.get(request.params["peer_id"])
    if peer is None or peer.user != request.user:
        raise ProblemError(
            kinds.DENIED,
            f"This is no keeper of yours that counts in {request.group!r}.",
            field="peer_id",
            hint=f"See its keepers: {command_line('group keepers', request.group)}",
        )
    return census


async def list_duties(service: Service, request: Request) -> t.DutiesAnswer:
    census, state, group = await _own_keeper(service, request), service.machine.state, request.group
    duties, answered, rows = [], 0, 0
    for name in request.body.names:
        answered += 1
        if (duty := queries.duty(state, census, group, request.params["peer_id"], name)) is not None:
            duties.append(duty)
            if (rows := rows + len(duty.versions)) >= DUTY_VERSIONS_MAX:
                break
    service.row_rate.take(request.user, rows)
    return t.DutiesAnswer(
        duties=as_view(duties, list[t.Duty]),
        answered=answered,
        era=group_row(state, group).restored_floor,
        patience_seconds=census.patience_ms / 1000,
        silence_seconds=service.settings.silence_seconds,
    )


async def change_claims(service: Service, request: Request) -> t.ClaimsAnswer:
    body: t.ClaimsBody = request.body
    await _own_keeper(service, request)
    command = c.ChangeClaims(
        request.group,
        request.params["peer_id"],
        tuple((each.name, each.version) for each in body.claims),
        tuple(body.releases),
        body.full,
        service.silence_ms,
        request.user,
        service.wall_ms(),
    )
    outcome = await service.write_idempotent(command)
    return t.ClaimsAnswer(**outcome.value, revision=outcome.revision)


# --- removed files ------------------------------------------------------------------------------


async def list_removed(service: Service, request: Request) -> t.RemovedAnswer:
    await require_member(service, request)
    rows = service.machine.state.removed_files.rows(request.group)
    service.row_rate.take(request.user, len(rows))
    files = [
        t.RemovedView(
            name=row.name,
            file_id=row.file_id,
            size_bytes=row.versions[-1].size_bytes,
            versions=len(row.versions),
            version=row.versions[-1].number,
            removed_by=row.removed_by,
            removed_at=rfc3339(row.removed_ms),
            kept_until=rfc3339(row.removed_ms + limits.REMOVED_KEPT_MS),
            expired=row.removed_ms + limits.REMOVED_KEPT_MS < service.wall_ms(),
            purged=row.is_purged,
        )
        for row in rows.values()
    ]
    return t.RemovedAnswer(files=files, era=group_row(service.machine.state, request.group).restored_floor)


async def restore_file(service: Service, request: Request) -> t.FileAnswer:
    body: t.RestoreBody = request.body
    command = c.RestoreFile(
        request.group, request.params["name"], body.file_id, request.user, service.wall_ms()
    )
    outcome = await service.write(request, command)
    return t.FileAnswer(file=as_view(outcome.value, t.FileView), revision=outcome.revision)


async def purge_file(service: Service, request: Request) -> t.Done:
    command = c.PurgeFile(
        request.group, request.params["name"], request.user, service.wall_ms(), request.query_int("file_id")
    )
    return await carry_out(service, request, command)
