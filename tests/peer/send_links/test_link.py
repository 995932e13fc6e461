"""Encoding and parsing of send links."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.invite_links import LinkError
from peer.send_links.link import SendLink, parse_send_link

LINK = SendLink(
    name="Für Elise 100%.flac",
    kind="file",
    size_bytes=123_456_789,
    manifest_id="ab" * 32,
    secret=bytes(range(16)),
    addresses=("https://192.168.1.7:40123", "https://[2001:db8::7]:40123"),
)


def test_a_link_survives_being_mangled_by_chat_programs() -> None:
    text = str(LINK)
    assert not set(text) & set(" &?*[]()<>|;$`'\"\\#!"), "a shell would change it"
    for received in (text, f" <{text}>\n", f"„{text}“", f"{text[:40]}\n{text[40:]}."):
        assert parse_send_link(received) == LINK


@given(st.data())
def test_a_link_with_a_missing_or_changed_part_is_rejected(data: st.DataObject) -> None:
    text = str(LINK)
    at = data.draw(st.integers(len("trimaran:"), len(text) - 1))
    damaged = [text[:at], text[:at] + text[at + 1 :]]
    damaged.append(text[:at] + ("a" if text[at] != "a" else "b") + text[at + 1 :])
    for path in damaged:
        with pytest.raises(LinkError) as error:
            parse_send_link(path)
        assert "Copy the whole link" in error.value.hint
