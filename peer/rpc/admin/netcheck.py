"""The `netcheck` RPC handler, and its summary for `status`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from cluster.client.diagnosis import describe_failure
from peer.errors import translated_errors
from peer.home.account import signed_in_user
from peer.home.home import load_cluster
from peer.rpc.host import Host, handles
from peer.session.engine import Engine
from peer.swarm.dialer import Call, Endpoint, Route
from state_machine.schema.names import is_key_user
from trimaran.client import Client
from trimaran.errors import NotFoundError
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.network.addresses import is_private_url
from trimaran.network.own_addresses import local_ip_addresses
from trimaran.reports import NetworkCheck, NetworkPath, NetworkStep

STEP_SECONDS: Final = 5.0
STATUS_STEP_SECONDS: Final = 2.0
_RELAY_HINT: Final = (
    "Others can download from it only if they can connect directly. "
    "If this network allows only TLS, the tracker must run Trimaran 1.1 or later."
)
POLL_SECONDS: Final = 0.1
DEVICES_MAX: Final = 8  # An access key can have thousands.


@handles(Client.netcheck)
async def netcheck(host: Host, peer: str) -> list[NetworkCheck]:
    with translated_errors():
        async with host.trackers() as client:
            checks = await client.diagnose(STEP_SECONDS)
    checks.sort(key=lambda check: not check.is_reachable)
    tests = []
    if peer:
        engine = await host.engine()
        tests = [_check_peer(engine, *found) for found in _find_peers(engine, peer)]
    return await asyncio.gather(*(_with_relay_step(host, check) for check in checks), *tests)


async def _with_relay_step(host: Host, check: NetworkCheck) -> NetworkCheck:
    """Add to a tracker's check whether others can download from this device through that tracker."""
    if not check.is_reachable or signed_in_user(host.options.home_folder) is None:
        return check
    if (engine := host.running_engine) is None:
        step = _idle_step(f"To serve its files: {command_line('start')}")
    elif (token := engine.agent.credentials.any_token()) is None:
        step = _idle_step("Join or create a group first.")
    else:
        step = await _call_own_device(engine, check.target, token)
    return replace(check, steps=[*check.steps, step])


def _idle_step(hint: str) -> NetworkStep:
    return NetworkStep(name="relay", is_ok=False, detail="this device serves nothing now", hint=hint)


async def _call_own_device(engine: Engine, tracker: str, token: str) -> NetworkStep:
    """Download test data from this device through a tracker's relay, as another member would."""
    relay = engine.agent.relay
    with suppress(TimeoutError):
        async with asyncio.timeout(STEP_SECONDS):
            while not (relay.url or relay.problem):  # noqa: ASYNC110 - the engine may have just started
                await asyncio.sleep(POLL_SECONDS)
    call = Call(Endpoint(engine.peer_id, ()), token)
    test = await engine.dialer.test_route(call, Route(NetworkPath.RELAYED, tracker))
    if test.is_ok:
        return NetworkStep(
            name="relay", is_ok=True, detail=test.detail or "others can download from this device"
        )
    return NetworkStep(
        name="relay",
        is_ok=False,
        detail=f"this device cannot serve through the tracker: {test.detail}",
        hint=relay.problem or _RELAY_HINT,
    )


def _find_peers(engine: Engine, name: str) -> list[tuple[str, t.SwarmPeer]]:
    """Return the devices that a user name or the start of a peer id selects, each with a common group."""
    known = {peer.peer_id: (group, peer) for group, peer in engine.agent.cache.group_peers()}
    known.pop(engine.peer_id, None)
    found = [(group, peer) for group, peer in known.values() if peer.user == name] or [
        (group, peer) for group, peer in known.values() if peer.peer_id.startswith(name.rpartition("/")[2])
    ]
    if not found:
        users = format_names(sorted({peer.user for _, peer in known.values()}), shown=20)
        raise NotFoundError(
            f"This device knows no other device of {name}.",
            code="not-found",
            hint=f"It learns of devices when they offer files. It knows those of: {users or 'nobody yet'}",
        )
    return found[:DEVICES_MAX]


async def _check_peer(engine: Engine, group: str, peer: t.SwarmPeer) -> NetworkCheck:
    call = Call(Endpoint(peer.peer_id, tuple(peer.addresses)), engine.agent.credentials.token(group) or "")
    steps = [
        NetworkStep(
            name=route.path.value,
            is_ok=test.is_ok,
            detail=f"{route}: {test.detail}" if test.detail else str(route),
        )
        for route, test in (await engine.dialer.test_routes(call)).items()
    ]
    return NetworkCheck(
        kind="peer",
        target=f"{peer.user}/{peer.peer_id[:12]}",
        is_reachable=any(step.is_ok for step in steps),
        steps=steps,
    )


async def explain_outage(host: Host, user: str) -> str:
    """Say why no tracker has responded and what to do, in whole sentences."""
    home = host.options.home_folder
    async with host.trackers() as client:
        checks = await client.diagnose(STATUS_STEP_SECONDS)
    if reachable := next((check for check in checks if check.is_reachable), None):
        hints = (step.hint for step in reachable.steps if step.hint)
        return " ".join(["A tracker accepts connections, but has not responded in time.", *hints])
    # Old addresses fail early, so the attempt that got furthest says the most.
    cluster = load_cluster(home)
    current_urls = cluster.node_urls if cluster else ()
    furthest = max(
        checks,
        key=lambda check: (
            sum(step.is_ok for step in check.steps),
            not is_private_url(check.target),
            check.target in current_urls,
        ),
    )
    cause = describe_failure(furthest)
    if any(step.name not in ("name", "TCP") for step in furthest.steps):
        return cause
    if has_tracker(home):
        return f"Start this device's tracker: {command_line('start')}"
    if not await asyncio.to_thread(local_ip_addresses):
        return cause
    if is_key_user(user):
        return f"{cause} If the trackers have moved, set TRIMARAN_TRACKERS."
    if cluster is not None and cluster.is_in_a_home:
        return (
            "The tracker runs on a member's device, which may be offline or in another network. "
            f"{cause} If it has a new address, ask its owner for a new invite and run: {command_line('join')}"
        )
    return (
        f"{cause} If the trackers have moved, ask an admin for a new invite and run: {command_line('join')}"
    )
