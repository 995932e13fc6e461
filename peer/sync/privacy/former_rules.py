"""Keeps the ignore rules that have stopped applying, until the user agrees. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final

from msgspec.structs import replace

from peer.home.holds import Holds, RuleSet
from peer.paths import conflict_original_path, parent_of
from peer.patterns import PATTERNS_MAX, compile_ignore_file

FORMER_SETS_MAX: Final = 4  # Other members edit the rules, so the oldest sets are merged.


def with_rules(holds: Holds, seen: RuleSet, has_directory: Callable[[str], bool]) -> Holds:
    """Record the rules that a scan has read. The previous ones are kept if they may have ignored more."""
    changed = {file: lines for file, lines in seen.items() if holds.rules.get(file, ()) != lines}
    if not changed:
        return holds
    former = list(holds.former_rules)
    if not all(_only_adds(holds.rules.get(file, ()), lines) for file, lines in changed.items()):
        former = [*(rules for rules in former if rules != holds.rules), holds.rules]
    if len(former) > FORMER_SETS_MAX:
        former[:2] = [_merged(*former[:2])]

    def pruned(rules: RuleSet) -> RuleSet:
        return {file: lines for file, lines in rules.items() if lines and has_directory(parent_of(file))}

    current = pruned(holds.rules | changed)
    former = [rules for rules in map(pruned, former) if rules and rules != current]
    return replace(holds, rules=current, former_rules=tuple(former))


def without_rules_for(holds: Holds, entries: Mapping[str, bool]) -> Holds:
    """Forget the former lines that match entries which the user shares. `entries` says which are directories."""

    def matches(file: str, line: str, paths: Collection[str]) -> bool:
        prefix, patterns = f"{parent_of(file)}/".lstrip("/"), compile_ignore_file((line,))
        return any(
            patterns.decide(spelling.removeprefix(prefix), is_folder=entries[path])
            for path in paths
            for spelling in (path, conflict_original_path(path) or path)
            if spelling.startswith(prefix)
        )

    former = (
        {
            file: tuple(line for line in lines if not matches(file, line, entries))
            for file, lines in rules.items()
        }
        for rules in holds.former_rules
    )
    return replace(holds, former_rules=tuple(former))


def _only_adds(old: tuple[str, ...], new: tuple[str, ...]) -> bool:
    """Whether the new lines are the old ones, in the same order, plus any that are no negations."""
    remaining = iter(new)
    return all(line in remaining for line in old) and len(_negations(old)) == len(_negations(new))


def _negations(lines: tuple[str, ...]) -> list[str]:
    return [line for line in lines if line.startswith("!")]


def _merged(older: RuleSet, newer: RuleSet) -> RuleSet:
    """Return rules that ignore at least what either set ignores."""
    merged = {}
    for file in sorted(older.keys() | newer.keys()):
        lines = dict.fromkeys((*older.get(file, ()), *newer.get(file, ())))
        positive = tuple(line for line in lines if line.strip() and not line.startswith(("!", "#")))
        merged[file] = positive if len(positive) <= PATTERNS_MAX else ("*",)
    return merged
