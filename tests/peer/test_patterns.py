"""Tests of gitignore-style patterns."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st
from pathspec import GitIgnoreSpec

from peer.patterns import DOUBLE_STARS_MAX, Patterns

_NAMES = st.sampled_from(["a", "b", "a.b", "a|b", "a\nb", "(?P<x>"])
_GLOBS = _NAMES | st.sampled_from(["*", "**", "*.b", "?", "[ab]", "[!a]", "[(?P<x>]"])
_PATTERNS = (
    st.tuples(
        st.sampled_from(["", "!", "/", "!/", "#"]),
        st.lists(_GLOBS, min_size=1, max_size=3).map("/".join),
        st.sampled_from(["", "/"]),
    )
    .map("".join)
    .filter(lambda pattern: pattern.count("**/") <= DOUBLE_STARS_MAX)
)


@given(st.lists(_PATTERNS, max_size=4), st.lists(_NAMES, min_size=1, max_size=3).map("/".join))
@example(["a[!x]b"], "a/b")
@example(["a[+-9]b"], "a/b")
def test_patterns_match_the_same_paths_as_pathspec(patterns: list[str], path: str) -> None:
    ours, theirs = Patterns(patterns), GitIgnoreSpec.from_lines(patterns)
    assert ours.match(path) == theirs.match_file(path)
    assert ours.match(path, is_folder=True) == theirs.match_file(f"{path}/")
