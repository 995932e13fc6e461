"""Hostile input never crashes the state machine or causes a partial change, and the machine is deterministic."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from state_worlds import (
    COMMANDS,
    HISTORY,
    copy_of,
    derived,
    list_revocations,
    load,
    request_hash,
    request_id,
    run,
    show_file,
)

from state_machine import codec, queries
from state_machine import commands as c
from state_machine.cluster_version import (
    CLUSTER_VERSION_MAX,
    FIRST_CLUSTER_VERSION,
    UnsupportedClusterVersionError,
)
from state_machine.errors import Error
from state_machine.machine import RULES, StateMachine
from state_machine.outcomes import Applied, RuleRejection
from state_machine.rules import maintenance
from state_machine.schema import timestamps
from state_machine.state import snapshot
from testkit.state_digest import state_digest

ROOT = Path(__file__).parents[2] / "state_machine"


def populated() -> StateMachine:
    machine = StateMachine(lambda change: None)
    for command in HISTORY:
        run(machine, command)
    return machine


_plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=20,
)


@settings(max_examples=120, deadline=None)
@given(st.lists(st.binary(max_size=300) | _plain.map(msgspec.msgpack.encode), max_size=5))
def test_random_bytes_are_rejected(junk: list[bytes]) -> None:
    machine = populated()
    before = state_digest(machine)
    for data in junk:
        try:
            [outcome] = machine.apply([data])
        except (
            UnsupportedClusterVersionError
        ):  # The random bytes happen to look like an entry of a newer release.
            continue
        assert isinstance(outcome, RuleRejection)
        assert outcome.error is Error.MALFORMED_COMMAND
    assert state_digest(machine) == before


_tags = [command.__struct_config__.tag for command in RULES]


@settings(max_examples=200, deadline=None)
@given(st.sampled_from(_tags), st.lists(_plain, max_size=8), st.text(max_size=40), st.text(max_size=40))
def test_a_known_tag_with_arbitrary_fields_is_handled(
    tag: str, fields: list[Any], caller: str, id_: str
) -> None:
    machine = populated()
    machine.apply([msgspec.msgpack.encode([[tag, *fields], caller, id_, b"h" * 32])])
    assert derived(copy_of(machine).state) == derived(machine.state)


@settings(max_examples=100, deadline=None)
@given(COMMANDS)
def test_a_truncated_command_is_malformed(command: c.AnyCommand) -> None:
    machine = populated()
    data = codec.encode(command, caller="ann", request_id=request_id(1), request_hash=request_hash("x"))
    before = state_digest(machine)
    outcomes = machine.apply([data[:cut] for cut in range(len(data))] + [data + b"\x00"])
    assert {outcome.error for outcome in outcomes if isinstance(outcome, RuleRejection)} == {
        Error.MALFORMED_COMMAND
    }
    assert not any(isinstance(outcome, Applied) for outcome in outcomes)
    assert state_digest(machine) == before


@pytest.mark.parametrize(
    "data",
    [
        b"\xdd\xff\xff\xff\xff",  # An array that claims four billion items.
        b"\xdf\xff\xff\xff\xff",
        b"\xdb\xff\xff\xff\xff",
        b"\x95\x93\xaepeers.announce\xdd\xff\xff\xff\xff" + b"\xc0" * 1000,
        b"\x91" * 500_000,  # Nested deeper than any stack.
        b"\x95\x91" + b"\x91" * 500_000,
        b"\x95\x92\xabpeers.renew\x91" + b"\x91" * 500_000,
        b"\x81" * 300_000,
        b"\x00" * (2 << 20),
    ],
)
def test_huge_and_deeply_nested_entries_are_rejected(data: bytes) -> None:
    [outcome] = StateMachine().apply([data])
    assert isinstance(outcome, RuleRejection)
    assert len(outcome.describe().message) < 400


@pytest.mark.parametrize(
    "entry",
    [
        [["user.rename", "ann", "bob"], "", "", b"", CLUSTER_VERSION_MAX + 1, "more"],
        [["policy.set", "open"], "", "", b"", CLUSTER_VERSION_MAX + 1],
        [["cluster_version.raise", CLUSTER_VERSION_MAX + 1], "", "", b"", 2],
    ],
)
def test_an_entry_of_a_newer_version_stops_the_node(entry: list[object]) -> None:
    machine = StateMachine()
    with pytest.raises(UnsupportedClusterVersionError, match="Upgrade Trimaran"):
        machine.apply([msgspec.msgpack.encode(entry)])
    assert machine.revision == 0


def test_a_snapshot_of_a_higher_cluster_version_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = StateMachine()
    machine.apply([codec.encode(c.RaiseClusterVersion(CLUSTER_VERSION_MAX))])
    data = b"".join(machine.freeze().slices())
    monkeypatch.setattr(snapshot, "CLUSTER_VERSION_MAX", CLUSTER_VERSION_MAX - 1)
    with pytest.raises(UnsupportedClusterVersionError):
        load([data])


def test_the_cluster_version_never_decreases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "CLUSTER_VERSION_MAX", CLUSTER_VERSION_MAX + 1)
    machine = StateMachine()
    assert machine.cluster_version == FIRST_CLUSTER_VERSION
    assert (
        run(machine, c.RaiseClusterVersion(CLUSTER_VERSION_MAX + 1))
        == run(machine, c.RaiseClusterVersion(CLUSTER_VERSION_MAX))
        == Applied(1)
    )
    assert machine.cluster_version == CLUSTER_VERSION_MAX + 1


def test_fields_appended_by_a_newer_node_are_ignored() -> None:
    data = msgspec.msgpack.encode([["policy.set", "invitation", "new field"], "", "", b"", 1, None, "new"])
    machine = StateMachine()
    assert machine.apply([data]) == [Applied(1)]
    assert machine.state.registration == "invitation"


def test_queries_accept_any_text() -> None:
    """A URL can contain any text, including lone surrogates."""
    state = populated().state
    for text in ("\udcff", "a\udcffb", "", "g/x", "x" * 10_000, "\x00"):
        assert state.members.get(text, "ann") is None
        assert state.members.get("g", text) is None
        assert queries.show_group(state, text, text) is None
        assert show_file(state, "g", text) is None
        assert queries.swarm_peers(state, "g", "x", text) is None
        assert queries.swarm_peers(state, text, text, text) is None
        assert state.peers.get(text) is None
        assert list_revocations(state, text) == []
        assert not state.is_logged_in(text, text, text)
        assert state.signing_keys.get(text) is None
        assert queries.group_log(state, text) == ()


def test_every_command_has_a_rule() -> None:
    assert set(RULES) == set(c.AnyCommand.__args__)
    assert len(set(_tags)) == len(_tags)


@pytest.mark.parametrize("at_ms", [2**64 - 1, 2**63, -(2**63)])
def test_a_timestamp_that_could_overflow_is_malformed(at_ms: int) -> None:
    """The rule adds a waiting time to `at_ms`. No snapshot could encode a sum beyond 64 bits."""
    machine = StateMachine()
    for user in ("ann", "bob"):
        run(machine, c.RegisterUser(user, "h", 1))
    run(machine, c.CreateGroup("g", "ann", 1))
    run(machine, c.RequestJoin("g", "bob", 1))
    outcome = run(machine, c.RejectRequest("g", "bob", "ann", at_ms))
    assert state_digest(copy_of(machine)) == state_digest(machine)
    assert isinstance(outcome, RuleRejection) and outcome.error is Error.MALFORMED_COMMAND


def test_every_timestamp_in_a_command_is_bounded() -> None:
    bounds = {
        f"{struct.__name__}.{field.name}": getattr(field.type, "le", None)
        for struct in RULES
        for field in msgspec.inspect.type_info(struct).fields
        if field.name.endswith("_ms")
    }
    assert len(bounds) > 50
    assert [field for field, bound in bounds.items() if bound is None] == []


def test_timestamps_of_any_size_can_be_formatted() -> None:
    assert timestamps.rfc3339(1_700_000_000_123) == "2023-11-14T22:13:20.123Z"
    assert timestamps.rfc3339(-(2**63)) == "1970-01-01T00:00:00.000Z"
    assert timestamps.rfc3339(2**64) == "9999-12-31T23:59:59.999Z"


FORBIDDEN = {
    "aiohttp", "asyncio", "cluster", "concurrent", "http", "io", "logging", "multiprocessing", "os", "pathlib",
    "peer", "platform", "pysyncobj", "random", "secrets", "select", "signal", "socket", "ssl", "structlog",
    "subprocess", "sys", "tempfile", "threading", "time", "trimaran", "uuid",
}  # fmt: skip
# The state machine may import these modules of the library, so the files that it uses of them must be pure too.
LIBRARY_MODULES = {"trimaran.hints", "trimaran.structs", "trimaran.reports"}
LIBRARY_FILES = ("hints", "structs", "reports/common", "reports/files", "reports/replicas", "reports/sync")


@pytest.mark.parametrize(
    "path",
    [*sorted(ROOT.rglob("*.py")), *(ROOT.parent / f"trimaran/{name}.py" for name in LIBRARY_FILES)],
    ids=lambda path: str(path.relative_to(ROOT.parent)),
)
def test_the_state_machine_is_pure(path: Path) -> None:
    """The code uses no clock, randomness or I/O, and no order that depends on a hash."""
    tree = ast.parse(path.read_text())
    imported = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            imported.add("library" if node.module in LIBRARY_MODULES else (node.module or "").split(".")[0])
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            assert node.func.id not in {"open", "print", "input", "id", "hash", "exec", "eval", "__import__"}
        elif isinstance(node, ast.Attribute):
            assert node.attr not in {"now", "utcnow", "today"}
    assert imported & FORBIDDEN == set()
