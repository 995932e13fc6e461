"""Links of every kind are found in text as people paste it from mail."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.invite_links import InviteLink, LinkError, parse_access_key, parse_invite_link
from peer.send_links.link import SendLink, parse_send_link
from trimaran.errors import UsageError
from trimaran.pasted_links import find_link
from trimaran.values import Source, classify_source

# The encoded address has 22 characters, like the secret and the pin.
INVITE = InviteLink(
    "group", "crew", "https://192.168.1.2:7000", "BF73RF26jDIfkZalT4mCWg", "KDgWbom4clMjfQJExtHF-_"
)
SEND_LINK = SendLink(
    name="Für Elise.flac",
    kind="file",
    size_bytes=1,
    manifest_id="ab" * 32,
    secret=bytes(16),
    addresses=("https://a:1",),
)
MAGNET = f"magnet:?xt=urn:btih:{'0' * 40}&dn=a%20b&tr=udp://a:1/announce"


def as_get(text: str) -> SendLink:
    assert classify_source(text) is Source.SEND_LINK
    return parse_send_link(text)


LINKS = [
    (INVITE, parse_invite_link),
    (INVITE._replace(type="device"), parse_invite_link),
    (INVITE._replace(type="tracker"), parse_invite_link),
    (INVITE._replace(type="tracker", subject=""), parse_invite_link),
    (INVITE._replace(type="key"), parse_access_key),
    (SEND_LINK, as_get),
]
SURROUNDINGS = [
    "{}",
    "\ufeff{}\r\n",
    "`{}`",
    "“{}”.",
    '{{"link": "{0}", "command": "trimaran join {0}"}}',
    "Here it is: {} See you",
    "On 1/8/2027, Ana wrote:\n> Trimaran: see https://example.org/a\n>\n> {}\n> -- \n> Ana",
]


@given(
    st.sampled_from(LINKS),
    st.sampled_from(SURROUNDINGS),
    st.sampled_from(["", "\r\n", "\n> > ", " > ", "\u200b", "\xad"]),
    st.integers(1, 100),
)
def test_a_link_is_found_however_it_is_wrapped(
    case: tuple[object, Callable[[str], object]], around: str, inserted: str, width: int
) -> None:
    link, parse = case
    text = "T" + str(link)[1:]
    wrapped = inserted.join(text[start : start + width] for start in range(0, len(text), width))
    assert parse(around.format(wrapped)) == link


def test_the_next_word_does_not_complete_a_truncated_invite() -> None:
    with pytest.raises(LinkError, match="incomplete"):
        parse_invite_link(f"{str(INVITE)[:-3]} Regards, Ana")


def test_two_different_links_are_rejected() -> None:
    with pytest.raises(UsageError, match="several links"):
        parse_invite_link(f"{INVITE}\n> {INVITE._replace(subject='other')}")


@pytest.mark.parametrize(
    "text", [MAGNET, f" <{MAGNET}>", f"Try {MAGNET}. See you", f"> {MAGNET[:30]}\r\n> {MAGNET[30:]}\r\n"]
)
def test_a_magnet_link_is_found(text: str) -> None:
    assert classify_source(text) is Source.TORRENT
    assert str(find_link(text)) == MAGNET


@pytest.mark.parametrize(
    "name",
    [
        "crew/Trimaran: a plan",
        "crew/trimaran-join:x",
        "crew/magnet:?x",
        "trimaran://crew/a",
        "crew/x.torrent",
    ],
)
def test_a_share_may_be_named_like_a_link(name: str) -> None:
    assert classify_source(name) is Source.IN_GROUP


def test_the_suffix_of_a_torrent_file_may_have_capitals() -> None:
    assert classify_source("X.TORRENT") is Source.TORRENT
