"""The diagnosis after the trackers have gone back in time."""

from __future__ import annotations

from typing import Final

from cluster.api import types as t
from cluster.api.problems import ROLLED_BACK
from peer.rpc.host import Host
from trimaran.errors import TrimaranError
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.reports import Diagnosis, Fault

RESPONSE_SECONDS_MAX: Final = 3.0


async def rollback_problem(host: Host) -> Diagnosis | None:
    """Return the diagnosis, or None if there is none. Raises `TrimaranError` if the trackers cannot be asked."""
    try:
        response = await host.read(t.Whoami(), timeout_seconds=RESPONSE_SECONDS_MAX)
    except TrimaranError as error:
        if error.code != ROLLED_BACK.code:
            raise
        details = ["Syncing has stopped, and the files here are kept."]
        return Diagnosis(
            code=Fault.ROLLED_BACK, cause=error.message, remedy=error.hint, stops_sync=True, details=details
        )
    if response.unconfirmed_rollback_at is None:
        return None
    request = "Review" if has_tracker(host.options.home_folder) else "The tracker's owner must review"
    return Diagnosis(
        code=Fault.ROLLED_BACK,
        cause=f"On {format_time(response.unconfirmed_rollback_at)}, the tracker was found to have gone back in time, so "
        "removed members, devices and access keys may be back.",
        remedy=f"{request} who has access: {command_line('cluster confirm-access')}",
    )
