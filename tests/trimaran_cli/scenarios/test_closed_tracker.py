"""The tracker that `start` creates admits only invited users and devices, and a rejected invite changes nothing."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from cluster.api import certificates
from cluster.api.invite_links import new_secret, parse_invite_link
from cluster.api.types import JoinBody
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError, UnknownOutcome
from peer.embedded_tracker.node import NodeAddress
from peer.rpc.admin.redemption import redeem_invite
from testkit.cli_users import UNUSED_HOME_FILES, Person
from trimaran.settings import load_home_options
from trimaran_cli.common_options import CommonOptions


@pytest.fixture(scope="module")
def link(ana: Person) -> str:
    ana.answer("group", "create", "crew")
    return str(ana.answer("invite", "create", "crew", "--uses", "9", "--no-ask")["link"])


@pytest.fixture(scope="module")
def ben(link: str, person: Callable[[str], Person]) -> Person:
    ben = person("ben")
    ben.answer("join", link, "--name", "ben")
    return ben


def anonymous_client(ana: Person, link: str) -> TrackerClient:
    return TrackerClient([parse_invite_link(link).tracker], ca=ana.home / "ca.pem")


async def request_ca_key(ana: Person, link: str) -> None:
    request = certificates.make_csr(certificates.new_key(), "x")
    addresses = {"http": "https://127.0.0.1:1", "raft": "127.0.0.1:2"}
    body = JoinBody(
        id="x", secret=parse_invite_link(link).secret, csr_pem=request, peer_ca_csr_pem=request, **addresses
    )
    async with anonymous_client(ana, link) as client:
        await client.join_node(body)


async def test_registration_requires_an_invite(ana: Person, link: str) -> None:
    async with anonymous_client(ana, link) as client:
        with pytest.raises(TrackerError, match="requires an invite"):
            await client.register("mal", "any-password")


def test_invite_of_a_plain_member_creates_no_account(ben: Person, person: Callable[[str], Person]) -> None:
    ben.answer("group", "create", "band")
    made = ben.run("invite", "create", "band")
    (sent,) = (word for word in made.stdout.split() if "trimaran-join:" in word)
    assert person("cho").rejection("join", sent, "--name", "cho")[0] == 4
    assert "only for people who have an account" in made.stderr


@pytest.mark.parametrize("group", ["party", "crew"])  # For an existing member, any secret succeeds.
def test_address_in_a_forged_invite_is_not_saved(ben: Person, link: str, group: str) -> None:
    forged = parse_invite_link(link)._replace(
        tracker="https://127.0.0.66:9", subject=group, secret=new_secret()
    )
    ben.run("join", str(forged))
    assert "127.0.0.66" not in (ben.home / "config.toml").read_text()


async def test_member_saves_a_new_tracker_address_only_from_a_valid_invite(ben: Person, link: str) -> None:
    settings = ben.home / "config.toml"
    before, common = settings.read_text(), load_home_options(ben.home)
    moved = parse_invite_link(link)._replace(
        tracker=re.sub(r"//[^:]+", "//localhost", parse_invite_link(link).tracker)
    )
    assert (await redeem_invite(common, moved._replace(secret=new_secret()), None, NodeAddress(), print))[
        0
    ] == common
    assert settings.read_text() == before
    await redeem_invite(common, moved, None, NodeAddress(), print)
    assert moved.tracker in settings.read_text()


def test_rejected_invite_preserves_the_account_of_a_logged_out_home(ben: Person, link: str) -> None:
    account = (ben.home / "login.pem").read_bytes()
    ben.answer("stop")
    (ben.home / "login.json").unlink()
    ben.rejection("join", str(parse_invite_link(link)._replace(subject="party")), "--name", "ben")
    assert (ben.home / "login.pem").read_bytes() == account
    assert ben.answer("join", link)["user"] == "ben"


async def test_taken_name_does_not_consume_the_tracker_invite_or_leave_a_key(
    ana: Person, tmp_path: Path
) -> None:
    sent = ana.answer("invite", "create", "--tracker")["link"]
    assert Person(tmp_path / "home").rejection("join", sent, "--name", "ana")[0] == 5
    assert {path.name for path in (tmp_path / "home").rglob("*")} <= UNUSED_HOME_FILES
    await request_ca_key(ana, sent)
    assert [(entry["action"], entry["outcome"]) for entry in ana.answer("cluster", "log")["entries"][:2]] == [
        ("join_node", "done"),
        ("create_cluster_invite", "done"),
    ]


@pytest.mark.usefixtures("link")
@pytest.mark.parametrize(
    ("words", "call", "name"),
    [
        (["crew"], "register_with_invite", "member"),
        (["crew", "--ask"], "register_with_invite", "asker"),
        (["--tracker"], "join_node", "teammate"),
        (["--tracker"], "redeem_device_invite", None),
        (["--tracker"], "join_node", None),
    ],
)
@pytest.mark.ci_cases(
    "words1-register_with_invite-asker", "words2-join_node-teammate", "words3-redeem_device_invite-None"
)
async def test_invite_can_be_retried_after_a_lost_response(
    ana: Person,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    words: list[str],
    call: str,
    name: str | None,
) -> None:
    sent = parse_invite_link(ana.answer("invite", "create", *words)["link"])
    common, send = CommonOptions(home=str(tmp_path)), getattr(TrackerClient, call)

    async def lose_response(*arguments: Any) -> None:
        await send(*arguments)
        raise UnknownOutcome("the connection broke")

    with monkeypatch.context() as patch:
        patch.setattr(TrackerClient, call, lose_response)
        with pytest.raises(UnknownOutcome):
            await redeem_invite(common, sent, name, NodeAddress(), print)
    assert not (tmp_path / "config.toml").exists()
    _, asked = await redeem_invite(common, sent, name, NodeAddress(), print)
    assert asked == ("--ask" in words)
    assert (tmp_path / "login.json").exists()
    assert not list(tmp_path.glob("joining-*"))


async def test_tracker_invite_is_short_lived_listed_and_revocable(ana: Person, tmp_path: Path) -> None:
    made = ana.answer("invite", "create", "--tracker")
    assert datetime.fromisoformat(made["expires_at"]) <= datetime.now(UTC) + timedelta(hours=1)
    assert made["id"] in [invite["id"] for invite in ana.answer("invite", "list", "--tracker")]
    assert ana.answer("invite", "revoke", made["id"], "--tracker")["invites_revoked"] == 1
    with pytest.raises(TrackerError, match="expired, was revoked"):
        await request_ca_key(ana, made["link"])
    rejected = Person(tmp_path / "home").run("join", made["link"])
    assert rejected.returncode == 4 and "--device" not in rejected.stderr
    assert {path.name for path in (tmp_path / "home").rglob("*")} <= UNUSED_HOME_FILES


def test_tracker_init_accepts_an_invite_for_any_node(ana: Person, tmp_path: Path) -> None:
    sent = ana.answer("invite", "create", "--tracker")["link"]
    node = ["--node-id", "n7", "--http", "127.0.0.1:1", "--raft", "127.0.0.1:2"]
    made = Person(tmp_path / "home").answer(
        "tracker", "init", "--join", sent, *node, "--data-dir", str(tmp_path / "n7")
    )
    assert made["cluster_id"] == ana.answer("cluster", "status")["cluster_id"]


async def test_tracker_invite_does_not_yield_the_key_of_a_later_ca(ana: Person) -> None:
    sent = ana.answer("invite", "create", "--tracker")["link"]
    ana.answer("cluster", "rotate-ca")
    with pytest.raises(TrackerError, match="expired, was revoked"):
        await request_ca_key(ana, sent)
