"""The checks that run after fault injection has stopped: the cluster converges, and no acknowledged write is lost."""

from __future__ import annotations

from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World


def _members(world: World) -> list[Process]:
    leader = world.leader()
    if leader is None or leader.core is None:
        return []
    return [
        world.processes[node.node_id]
        for node in leader.core.membership.current.voters
        if node.node_id in world.processes
    ]


def agreed(world: World) -> bool:
    """Whether all voters follow one leader and have equal states, with no call or membership change pending."""
    leader, members = world.leader(), _members(world)
    if (
        leader is None
        or leader.core is None
        or world.planned_changes
        or not leader.core.state.is_acting_leader
    ):
        return False
    if leader.core.membership.current.learners:
        return False
    states: set[object] = set()
    for process in members:
        if process.core is None or process.state_machine is None:
            return False
        if (
            process.core.state.leader_id != leader.node_id
            or process.disk.parts()
            or process.core.state.is_restored
        ):
            return False
        states.add(
            (
                process.core.state.applied_index,
                process.state_machine.state.revision,
                process.state_machine.digest(),
            )
        )
    member_ids = {process.node_id for process in members}
    if any(process.up and process.node_id not in member_ids for process in world.processes.values()):
        return False  # A removed node is still running.
    return len(states) == 1 and not world.clients.calls


def check(world: World) -> None:
    """Report a violation unless the cluster has converged and contains every acknowledged write."""
    leader = world.leader()
    if leader is None or leader.state_machine is None or not agreed(world):
        parts = []
        for process in world.processes.values():
            if process.core is not None:
                state = process.core.state
                parts.append(
                    f"{process.node_id}: state {state.role} term {state.term} leader {state.leader_id} "
                    f"log {state.first_index}..{state.last_index} commit {state.commit_index} "
                    f"applied {state.applied_index} voter {state.is_voter} full {state.disk_full} "
                    f"parts {process.disk.parts()} restored {state.is_restored}"
                )
            else:
                parts.append(f"{process.node_id}: down {process.start_error or process.ended or ''}")
        calls = [
            (call.kind, call.process.node_id if call.process else "", call.attempts)
            for call in world.clients.calls
        ]
        world.violation(
            "no agreement after the faults ended",
            "; ".join(parts) + f" planned changes {world.planned_changes} calls {calls}",
        )
        return
    latest = leader.state_machine.state.revision
    for command, revision in world.clients.acknowledged.items():
        if revision > latest or world.contents.get(revision) != command:
            world.violation("an acknowledged write is lost", f"revision {revision} of {latest}")
