"""A group that goes on after its cluster is lost: `group fallback`, `group serve`, and `get --without-trackers`.

`commands/groups.py` has the first two among its commands, and `get` (`commands/files.py`) calls `fallback_session`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Literal

from cyclopts import Parameter
from msgspec.structs import replace

from peer.api import Exit, PeerSession, PeerSettings, TrimaranError
from state_machine.hints import command_line
from trimaran.commands.arguments import Advertise, GroupName, Listen, UploadLimit
from trimaran.common_options import DEFAULTS, CommonOptions, peer_settings
from trimaran.connections import serve_until_stopped, signed_in, stored_sign_in, tracker_client
from trimaran.output import Output

from .meeting import NO_MEETING_OPTIONS, MeetingOptions

ANSWER_SECONDS_MAX = 2.0
CHECK_SECONDS = 10.0


async def fallback(
    group: GroupName,
    allowed: Annotated[
        Literal["on", "off"] | None, Parameter(name="on|off", help="Without it, show what is set.")
    ] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Let the members exchange the group's files if the trackers are ever lost for good (owner).

    It is off until you allow it, because no member can be removed without trackers. See `trimaran group serve`.
    """
    async with signed_in(common) as account:
        if allowed is not None:
            await account.write(
                ("fallback", group, allowed),
                lambda key: account.trackers.allow_fallback(group, allowed == "on", key=key),
            )
        is_on = bool((await account.trackers.list_revocations(group)).fallback_secret)
    Output.of(common).answer(
        {"fallback": is_on},
        f"If the trackers are lost, members can go on with: {command_line('group serve', group)}"
        if is_on
        else f"The fallback of {group} is off.",
    )


async def serve(
    group: GroupName,
    /,
    *,
    listen: Listen = "",
    advertise: Advertise = "",
    up: UploadLimit = "",
    meeting: MeetingOptions = NO_MEETING_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Serve your files of a group whose trackers are lost, until Ctrl-C or until the trackers are back.

    The owner must have allowed this before: `trimaran group fallback GROUP on`. Run `trimaran stop` first, because the
    members look for this peer at its usual port. They run: `trimaran get GROUP/NAME --without-trackers`
    """
    out = Output.of(common)
    settings = peer_settings(common, listen=listen, advertise=advertise, up=up)
    async with fallback_session(common, settings, group, meeting) as session:

        def report_ready() -> None:
            out.answer(
                {"group": group, "listen": session.listen_address},
                f"Serving until Ctrl-C. Members type: {command_line('get', f'{group}/NAME', without_trackers=True)}",
            )

        serving = asyncio.create_task(serve_until_stopped(session, report_ready))
        try:
            with suppress(asyncio.CancelledError):  # Ctrl-C
                while not (await asyncio.wait([serving], timeout=CHECK_SECONDS))[0]:
                    await _refuse_while_trackers_work(common)
        finally:
            serving.cancel()
            await serving


@asynccontextmanager
async def fallback_session(
    common: CommonOptions, settings: PeerSettings, group: str, meeting: MeetingOptions
) -> AsyncIterator[PeerSession]:
    """The peer that exchanges the files of a group without trackers. Raises `TrimaranError`."""
    from peer.session.by_link import open_link_session
    from peer.trackerless.fallback import load_fallback

    out = Output.of(common)
    home, known = await asyncio.to_thread(load_fallback, settings.home, stored_sign_in(common).user, group)
    await _refuse_while_trackers_work(common)
    session = await open_link_session(replace(settings, insecure=False), home, known, meeting.places(out))
    try:
        yield session
    finally:
        await session.close()


async def _refuse_while_trackers_work(common: CommonOptions) -> None:
    """Trackers can remove members, and a peer without trackers would not notice that."""
    from cluster.client.errors import TrackerError

    with suppress(TrackerError):
        async with tracker_client(common) as client:
            if (await client.within(ANSWER_SECONDS_MAX).status()).quorum:
                raise TrimaranError(
                    "The trackers work, so the group needs no fallback.",
                    exit_code=Exit.CONFLICT,
                    code="trackers-work",
                    hint=f"Share and download as usual: {command_line('start')}",
                )
