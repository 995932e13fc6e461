"""The operator's side of a rotation of the cluster's certificate authority (CA).

A node has the CA's private key, so the CA must be replaced after a node's disk was lost or stolen. The new
key passes through the operator's client, and never through the Raft log, because snapshots would then contain
it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from cluster.api import types as t
from cluster.api.invite_links import ca_pin_from_pem
from cluster.api.tracker_health import Unready
from cluster.client.address_updates import STATUS_SECONDS_MAX
from cluster.client.client import FoundNode, TrackerClient
from cluster.client.errors import Unavailable, UnknownOutcome
from trimaran.errors import ConflictError, UnfinishedError
from trimaran.formatting import format_parameters
from trimaran.hints import command_line
from trimaran.reports import OnNote


async def rotate_ca(client: TrackerClient, on_note: OnNote, *, is_planned: bool) -> tuple[str, list[str]]:
    """Replace the CA on every node, and return the new CA's pin and the ids of the nodes.

    `client` must have an operator's certificate. Every member node receives the new key, so remove an untrusted
    node first. Unless the rotation `is_planned`, all access keys are revoked, because a thief may have created
    some. Raises `TrackerError` and `TrimaranError`, after which the call can be repeated.
    """
    cluster = await client.list_nodes()
    nodes = sorted(cluster.nodes, key=lambda node: node.id)
    try:
        found = await _find_nodes(client, cluster)
        versions = {node_id: node.status.version for node_id, node in found.items()}
        if len(set(versions.values())) > 1:
            raise ConflictError(
                f"The nodes run different versions: {format_parameters(versions)}. Nothing was done.",
                code="conflict",
                hint="Finish the upgrade first.",
            )
        # One node generates the new CA. Each attempt gets a fresh key, so a repeated command starts over.
        new_ca = await client.next_ca(found[min(found)].url)
        key_pem = new_ca.key_pem
        # First every node reissues its certificates from the new CA. Only then do the nodes publish it,
        # which makes clients trust only the new CA, and revokes all invites.
        for node in nodes:
            await _use_ca(client, found, t.PassOnCa(node.id, key_pem, publish=False))
            on_note(f"{node.id} has certificates from the new CA.")
        # The rotation is not complete until a removed node's signing keys have expired.
        await asyncio.sleep(new_ca.wait_seconds)
        for node in nodes:
            await _use_ca(client, found, t.PassOnCa(node.id, key_pem, publish=True, planned=is_planned))
    except (Unavailable, UnknownOutcome) as error:
        again = command_line("cluster rotate-ca", stolen=not is_planned)
        raise UnfinishedError(
            f"The rotation is incomplete, and the cluster serves as before: {error.message.rstrip('.')}.",
            code="rotation-unfinished",
            hint="Start that node. If it is lost or missed an earlier rotation, remove it with "
            f"`{command_line('cluster remove', 'NODE')}`. Then run: {again}",
        ) from error
    await client.status()  # This updates the operator's copy of the CA certificate.
    return ca_pin_from_pem(key_pem), [node.id for node in nodes]


async def _find_nodes(client: TrackerClient, cluster: t.StatusResponse) -> dict[str, FoundNode]:
    """Return the nodes that answer, by id. Raises `Unavailable` unless each of the others is in a home and connected.

    Every node must also keep up with the leader.
    """
    found: dict[str, FoundNode] = {}
    failures: dict[str, str] = {}

    async def find(node: t.NodeView) -> None:
        # A device reaches its own node on loopback, which the membership does not list.
        urls = list(dict.fromkeys([*node.urls, *(client.trackers if node.addresses else ())]))
        try:
            found[node.id] = await client.find_node(cluster.cluster_id, node.id, urls, STATUS_SECONDS_MAX)
        except Unavailable as error:
            failures[node.id] = error.message

    await asyncio.gather(*map(find, cluster.nodes))
    for node in cluster.nodes:
        if node.id in failures and not (found and node.addresses and node.reachable):
            reason = "it is offline" if node.addresses else f"{node.address}: {failures[node.id]}"
            raise Unavailable(f"{node.id} does not answer: {reason}")
        if node.reason not in ("", Unready.FORMER_CA):  # A rotation repairs that.
            raise Unavailable(f"{node.id} is not ready: {node.reason}")
    return dict(sorted(found.items()))


async def _use_ca(client: TrackerClient, found: dict[str, FoundNode], step: t.PassOnCa) -> None:
    """Send a step to its node, or else through any node that is connected to it. Raises `TrackerError`."""
    if step.id in found:
        response = await client.use_ca(
            found[step.id].url, step.key_pem, publish=step.publish, planned=step.planned
        )
        if response.node != step.id:
            raise Unavailable(f"{response.node} has the address of {step.id} now")
        return
    *first, last = found.values()
    for node in first:
        with suppress(Unavailable):
            await client.send_to(node.url, step)
            return
    await client.send_to(last.url, step)


def stolen_tracker_warning() -> str:
    return (
        "If a thief has used a tracker's disk, they could act as any user, without an entry in the operators' log. "
        "The devices, passwords and memberships that they added stay valid, and no list shows all of them. "
        f"Check every account with `{command_line('cluster user list')}`. "
        'Then follow "Recover from a stolen tracker" in docs/guides/access.md.'
    )
