"""Parsing of rates, URLs, addresses and share names."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimaran.errors import Exit, TrimaranError
from trimaran.values import (
    parse_host_port,
    parse_path_in_group,
    parse_rate,
    parse_shared_name,
    parse_size,
    parse_time,
    parse_urls,
    split_version,
)


@pytest.mark.parametrize(
    ("text", "bytes_per_second"),
    [
        ("0", 0),
        ("0.5B", 1),  # Rounding down would mean unlimited.
        ("700B", 700),
        ("500000", 500_000),
        ("0.125M", 1 << 17),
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


@pytest.mark.parametrize(
    ("parse", "text", "forms"),
    [
        (parse_size, "50", {"50M": 50 << 20, "50G": 50 << 30, "50B": 50}),
        (parse_size, "50000", {"50000M": 50_000 << 20}),
        (parse_size, "1.500M", {"1500M": 1500 << 20, "1.5000M": 3 << 19}),
        (parse_rate, "20", {"20K": 20 << 10, "20M": 20 << 20, "20B": 20}),
        (parse_rate, "20/s", {"20M": 20 << 20}),
        (parse_rate, "20 Mb/s", {"20MB": 20 << 20, "2.5MB": 5 << 19}),
        (parse_rate, "800kb", {"800KB": 800 << 10, "100KB": 100 << 10}),
        (partial(parse_time, what="--expires"), "6M", {"6m": 360, "180d": 180 * 86_400}),
    ],
)
def test_an_ambiguous_value_is_rejected_with_the_forms_that_work(
    parse: Callable[[str], int], text: str, forms: dict[str, int]
) -> None:
    with pytest.raises(TrimaranError, match="ambiguous") as caught:
        parse(text)
    for form, value in forms.items():
        assert f" {form}" in caught.value.hint
        assert parse(form) == value


@pytest.mark.parametrize("separator", [" ", "\r\n", ", "])
def test_whitespace_separates_urls(separator: str) -> None:
    assert parse_urls(f"https://a:1/{separator}b:2") == ("https://a:1", "https://b:2")


def test_the_password_in_an_invalid_url_is_not_printed() -> None:
    with pytest.raises(TrimaranError) as caught:
        parse_urls("https://ana:hunter22@a:99999")
    assert "hunter22" not in str(caught.value)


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
