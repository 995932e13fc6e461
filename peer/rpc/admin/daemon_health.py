"""Completes the diagnosis of `check_trackers` with what only a daemon knows: its router, and a rollback."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from peer.errors import OUTAGE_CODES
from peer.rpc.admin.config import router_problem
from peer.rpc.admin.health import Health, check_trackers, outages_first, with_diagnosis
from peer.rpc.admin.rollback import rollback_problem
from peer.rpc.host import Host
from trimaran.errors import TrimaranError
from trimaran.tasks import shielded

_running_checks: Final[dict[Host, asyncio.Task[Health]]] = {}


async def check_health(host: Host) -> Health:
    """Diagnose the daemon's home. Raises `TrimaranError` only if no tracker is configured."""
    async with host.trackers() as client:
        health = await check_trackers(client, host.options)
    problems = [*health.problems, router_problem(host.running_engine)]
    if health.cluster is not None and health.cluster.quorum:
        with suppress(TrimaranError):  # Nobody is logged in, or the trackers have failed just now.
            problems.append(await rollback_problem(host))
    return health._replace(problems=outages_first(problems))


async def explain_error(host: Host, error: TrimaranError) -> TrimaranError:
    """Return an error with the diagnosis of the outage that has caused it. Any other error is returned as it is."""
    if error.code in OUTAGE_CODES:
        with suppress(
            TrimaranError
        ):  # No tracker is configured, so the error concerns the cluster of an invite.
            return with_diagnosis(error, (await _shared_check(host)).outage)
    return error


async def _shared_check(host: Host) -> Health:
    """Return the result of the check that is running, or of a new one. An outage can fail thousands of calls at once."""
    if (check := _running_checks.get(host)) is None:
        check = _running_checks[host] = asyncio.create_task(check_health(host))
        check.add_done_callback(lambda _: _running_checks.pop(host))
    return await shielded(check)
