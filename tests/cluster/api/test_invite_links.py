"""Parsing of pasted invite links, and the error messages for invalid ones."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.invite_links import InviteLink, LinkError, new_secret, parse_invite_link
from trimaran.safe_logs import redact_secrets

SECRET, PIN = "BF73RF26jDIfkZalT4mCWg", "KDgWbom4clMjfQJExtHFFg"
WHERE = "MTkyLjE2OC4xLjIwOjcwMDA"
OWN = f"trimaran-join:crew/{WHERE}/{SECRET}/{PIN}"


@given(st.text(min_size=1, max_size=64).filter(lambda name: not any(0xD800 <= ord(c) < 0xE000 for c in name)))
def test_group_names_round_trip(group: str) -> None:
    link = InviteLink("group", group, "https://[::1]:7000", new_secret(), PIN)
    assert parse_invite_link(str(link)) == link
    assert re.fullmatch(r"trimaran-join:[\w%~/-]+", str(link), re.ASCII), "nothing looks like a web address"


def test_link_with_several_addresses_round_trips() -> None:
    others = ("https://10.8.0.2:7000", "https://[::1]:7001")
    link = InviteLink("group", "a+b", "https://192.168.1.20:7000", SECRET, PIN, others)
    for variant in (link, link._replace(type="device"), link._replace(type="tracker", subject="")):
        assert "." not in str(variant)
        assert parse_invite_link(str(variant)) == variant
        assert SECRET not in redact_secrets(str(variant))
        assert SECRET not in repr(variant)


def test_tracker_invite_has_its_own_link_type() -> None:
    link = InviteLink("tracker", "", "https://192.168.1.20:7000", SECRET, PIN)
    assert str(link) == f"trimaran-tracker:{WHERE}/{SECRET}/{PIN}"
    assert parse_invite_link(str(link)) == link


@pytest.mark.parametrize("user", ["ana", "n2@host:1", "a.b/ü"])
def test_a_tracker_link_may_name_its_user(user: str) -> None:
    link = InviteLink("tracker", user, "https://192.168.1.20:7000", SECRET, PIN)
    assert parse_invite_link(str(link)) == link
    assert SECRET not in redact_secrets(str(link))


@pytest.mark.parametrize("raft", ["host2:7100", "192.168.1.21:7100", "[::1]:7100"])
def test_a_tracker_link_may_name_its_node(raft: str) -> None:
    link = InviteLink("tracker", "", "https://192.168.1.20:7000", SECRET, PIN, node=("n2", raft))
    assert parse_invite_link(str(link)) == link
    assert SECRET not in redact_secrets(str(link))


@pytest.mark.parametrize(
    "pasted",
    [
        f"  {OWN}\n",
        f"<{OWN}>",
        OWN + OWN,
        f"{OWN[:60]}   {OWN[60:]}",
        f"“{OWN[:40]}\n{OWN[40:]}”.",
        OWN.replace("trimaran", "Trimaran"),
    ],
)
def test_text_added_by_chat_programs_is_ignored(pasted: str) -> None:
    assert str(parse_invite_link(pasted)) == OWN


def test_truncated_link_is_rejected() -> None:
    for end in range(len("trimaran-join:c"), len(OWN)):
        with pytest.raises(LinkError, match="link is incomplete"):
            parse_invite_link(OWN[:end])


CUT, FOREIGN = "link is incomplete", "not a link to a group"


@pytest.mark.parametrize(
    ("pasted", "says"),
    [
        ("", "no link"),
        ("   \n", "no link"),
        ("crew", FOREIGN),
        ("join me in crew", FOREIGN),
        (SECRET, FOREIGN),
        ("mailto:ana@example.org", FOREIGN),
        ("ftp://192.168.1.20/join#1", FOREIGN),
        ("https://", FOREIGN),
        ("https://host:port/join#1", FOREIGN),
        (OWN.removeprefix("trimaran-join:"), FOREIGN),
        ("magnet:?xt=urn:btih:abc", FOREIGN),
        ("https://example.org/", FOREIGN),
        (OWN + "x", CUT),
        (OWN.replace(SECRET, SECRET[1:]), CUT),
        (OWN.replace(SECRET, SECRET[1:] + "ü"), CUT),
        (OWN.replace("crew/", ""), CUT),
        (OWN.replace(WHERE, "aC9wYXRo"), CUT),  # h/path
        (OWN.replace(WHERE, "ü"), CUT),
        (OWN.replace("join", "tracker"), CUT),
        (OWN.replace("join", "join2"), "newer version"),
    ],
)
def test_invalid_link_gets_a_helpful_message(pasted: str, says: str) -> None:
    with pytest.raises(LinkError, match=says) as caught:
        parse_invite_link(pasted)
    assert caught.value.hint
    assert SECRET not in f"{caught.value.message}{caught.value.hint}"
