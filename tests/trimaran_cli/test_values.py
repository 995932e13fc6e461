"""Parsing of rates, URLs, addresses and share names."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimaran.errors import Exit, TrimaranError
from trimaran.values import (
    parse_host_port,
    parse_path_in_group,
    parse_rate,
    parse_shared_name,
    parse_urls,
    split_version,
)


@pytest.mark.parametrize(
    ("text", "bytes_per_second"),
    [
        ("0", 0),
        ("0.5", 1),  # Rounding down would mean unlimited.
        ("700", 700),
        ("20M", 20 << 20),
        ("1.5k", 1536),
        ("2G", 2 << 30),
        ("5MiB/s", 5 << 20),
        ("8KB", 8192),
    ],
)
def test_rates(text: str, bytes_per_second: int) -> None:
    assert parse_rate(text) == bytes_per_second


@pytest.mark.parametrize("text", ["", "fast", "-1", "1T", "M", "1 2", "1e9", "٣M" + "x", "nan"])
def test_invalid_rates_are_rejected(text: str) -> None:
    with pytest.raises(TrimaranError) as caught:
        parse_rate(text)
    assert caught.value.exit_code is Exit.USAGE


@given(st.text(max_size=40))
def test_any_invalid_text_is_a_usage_error(text: str) -> None:
    for reader in (parse_rate, parse_urls, parse_shared_name):
        try:
            reader(text)
        except TrimaranError as error:
            assert error.exit_code is Exit.USAGE
    try:
        parse_host_port(text, "--listen")
    except TrimaranError as error:
        assert error.exit_code is Exit.USAGE


def test_empty_brackets_are_not_a_host() -> None:
    with pytest.raises(TrimaranError):
        parse_host_port("[]:7000", "--listen")


def test_urls_are_complete_and_distinct() -> None:
    assert parse_urls("a:1, https://a:1/ ,http://b:2,") == ("https://a:1", "http://b:2")
    with pytest.raises(TrimaranError):
        parse_urls("ftp://a:1")
    with pytest.raises(TrimaranError):
        parse_urls("https://a:99999")


def test_only_some_commands_take_a_file_inside_a_shared_folder() -> None:
    assert parse_shared_name("crew/tree") == ("crew", "tree")
    for text in ("crew/tree/run.sh", "crew/tree/a/b", "crew/tree/"):
        with pytest.raises(TrimaranError, match="only whole folders") as caught:
            parse_shared_name(text)
        assert (caught.value.exit_code, caught.value.hint) == (
            Exit.USAGE,
            "If you mean the whole folder, name it: crew/tree",
        )


def test_a_path_in_a_group_may_lead_into_a_folder() -> None:
    assert parse_path_in_group("crew/tree") == ("crew", "tree", "")
    assert parse_path_in_group("crew/tree/a/b c.txt") == ("crew", "tree", "a/b c.txt")
    assert parse_path_in_group("crew/tree/a/") == ("crew", "tree", "a")
    with pytest.raises(TrimaranError, match="does not name"):
        parse_path_in_group("crew//a")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("x@3", ("x", 3)),
        ("x@@3", ("x@", 3)),
        ("x@3@", ("x@3@", None)),
        *((name, (name, None)) for name in ("x", "x@", "@3", "x@0", "x@03", "icon@2x.png", "x@" + "9" * 19)),
    ],
)
def test_versions_in_names(typed: str, meant: tuple[str, int | None]) -> None:
    assert split_version(typed) == meant
