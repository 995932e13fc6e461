"""Calls random queries, which warms the caches and must give the same results on both state machines."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any, Final

from state_machine import queries, rollout
from state_machine.copies import CopyCounter
from state_machine.rules.content.files import file_view
from state_machine.state.state import State

from .arguments import DAY_MS, Arguments, source_of


def _replica_counts(state: State, group: str, peer_id: str, name: str, at_ms: int) -> object:
    if group not in state.groups:
        return None
    copy_counter = CopyCounter(state, group, at_ms, DAY_MS)
    counts = [copy_counter.count(name, version) for version in state.history(group, name)]
    assignment = (
        queries.assignment(state, copy_counter, group, peer_id, name)
        if peer_id in copy_counter.replicas
        else None
    )
    return counts, assignment


def _token_epoch(state: State, group: str, user: str) -> object:
    return state.members.get(group, user) and queries.token_epoch(state, group, user)


def _unconfirmed_peers(state: State, group: str) -> object:
    rows = sorted(state.revocations.rows(group).items())
    return [queries.unconfirmed_peers(state, group, row) for _, row in rows]


def _rollout(state: State, group: str, name: str) -> object:
    statuses = [sorted(rollout.sync_statuses(state, group, name, row)) for row in state.history(group, name)]
    return statuses, rollout.is_list_full(state, group)


# A query with a precondition, or with a row as an argument, is called through a wrapper.
_WRAPPERS: Final[dict[str, Callable[..., object]]] = {
    "assignment": _replica_counts,
    "token_epoch": _token_epoch,
    "unconfirmed_peers": _unconfirmed_peers,
}


def _all_queries() -> Iterator[Callable[..., object]]:
    for name, function in inspect.getmembers(queries, inspect.isfunction):
        is_query = (
            function.__module__ == queries.__name__ and "state" in inspect.signature(function).parameters
        )
        if is_query and not name.startswith("_"):
            yield _WRAPPERS.get(name, function)
    yield _rollout


_QUERIES: Final = [(query, list(inspect.signature(query).parameters)[1:]) for query in _all_queries()]


def compare_queries(arguments: Arguments, state: State, secondary: State) -> None:
    """Call a few random queries on both states, and read every file to cache its swarm count."""
    for query, parameters in arguments.rng.sample(_QUERIES, 3):
        values: dict[str, Any] = {}
        arguments.drawn = values
        for parameter in parameters:
            values[parameter] = source_of(f"{query.__name__}.{parameter}")(arguments)
        arguments.drawn = {}
        first, second = query(state, **values), query(secondary, **values)
        assert first == second, f"{query.__name__}({values}) gives {first}, but {second} on the secondary"
    for group, files in state.files.items():
        for name, row in files.items():
            file_view(state, group, name, row)
