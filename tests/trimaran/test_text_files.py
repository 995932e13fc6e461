"""One reader decodes the files that users write, however short they are."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trimaran.text_files import NotTextError, decode_text

SHORT_TEXTS = ["", "a", "é", "€", "café", "Gehälter.csv", "Gehälter.csv\r\n", "# coding: latin-1\nä"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("text", SHORT_TEXTS)
def test_short_text_is_read_as_it_was_written(text: str, encoding: str) -> None:
    assert decode_text(text.encode(encoding)) == text


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("mark", ["\ufeff", ""])
def test_utf_16_is_read_in_both_byte_orders(mark: str, encoding: str) -> None:
    assert decode_text(f"{mark}Gehälter.csv\r\n".encode(encoding)) == "Gehälter.csv\r\n"


@given(
    st.sampled_from(["", "%PDF-", "GIF89a", "\x1b$B", '<meta charset="cp1252">']),
    st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff")),
)
def test_valid_utf_8_is_never_read_as_anything_else(start: str, text: str) -> None:
    assert decode_text((start + text).encode()) == start + text


@pytest.mark.parametrize(
    "data",
    [
        b"secret\x81\x8d",
        b"\xff\xfes",
        "secret".encode("utf-32"),
        b"\x89PNG\r\n\x1a\n",
    ],
)
def test_other_bytes_are_rejected_without_quoting_them(data: bytes) -> None:
    with pytest.raises(NotTextError, match=r"^it is not text in UTF-8, UTF-16 or Windows-1252$"):
        decode_text(data)
