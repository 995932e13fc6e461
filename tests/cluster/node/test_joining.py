"""Joining a cluster with single-use, expiring invites, and automatic certificate renewal."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from cluster.api import certificates as certs
from cluster.api import types as t
from cluster.api.certificate_authority import NODE_DAYS, PEER_DAYS, utc_now
from cluster.api.invite_links import InviteLink, hash_secret, new_secret, parse_invite_link
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem
from cluster.consensus import (
    ConsensusStatus,
    MembershipError,
    MembershipUnknownError,
    NodeInfo,
    RaftNodeStatus,
    Role,
)
from cluster.node.certificates import authority as tls
from cluster.node.certificates.renewal import CertificateRenewal, renew_if_due
from cluster.node.config import NodeConfig
from cluster.node.data_folder import ClusterIdentity
from cluster.node.errors import ConfigError
from cluster.node.init import init_first, init_join
from cluster.node.join import NodeAdmission, NodeAuthority
from cluster.service.authority import AuthorityError
from cluster.service.service import Service
from state_machine import commands as c
from state_machine.schema.invites import Issuer, TrackerGrant
from testkit.logins import make_login
from testkit.network.ports import free_ports
from testkit.tls import ca_file
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.tasks import cancel_and_wait


class Members:
    """A fake with the part of `Consensus` that joining needs."""

    def __init__(self, nodes: Sequence[NodeInfo]) -> None:
        self.nodes = list(nodes)

    def status(self) -> ConsensusStatus:
        seen = [RaftNodeStatus(node, Role.FOLLOWER, True, 0, 0) for node in self.nodes]
        return ConsensusStatus("n1", Role.LEADER, 1, "n1", True, 0, 0, nodes=seen)


@pytest.fixture
def first(tmp_path: Path) -> NodeConfig:
    return init_first(
        tmp_path / "n1", {"node_id": "n1", "http": "localhost:7000", "raft": "localhost:7100"}, {}
    )


@pytest.fixture
def authority(first: NodeConfig) -> NodeAuthority:
    facts = ClusterIdentity.load(first.folder)
    return NodeAuthority(
        first.folder,
        cluster_id=facts.cluster_id,
        consensus=Members(facts.members),  # type: ignore[arg-type]
    )


def join_body(invite: str, *, key: Any = None, **changes: Any) -> t.JoinBody:
    opened = parse_invite_link(invite)
    key = key or certs.new_key()
    said = {
        "id": opened.node[0],
        "secret": opened.secret,
        "http": "localhost:7001",
        "raft": opened.node[1],
        "csr_pem": certs.make_csr(key, "n2"),
        "peer_ca_csr_pem": certs.make_csr(certs.new_key(), "n2"),
    }
    return t.JoinBody(**{**said, **changes})


MAKER = "8" * 64


@dataclass
class Inviter:
    service: Service
    authority: NodeAuthority
    client: TrackerClient

    async def invite(
        self,
        node_id: str = "n2",
        raft: str = "localhost:7101",
        *,
        valid_ms: int = 3_600_000,
        maker_node: str | None = None,
    ) -> str:
        secret, now_ms, pin = new_secret(), self.service.wall_ms(), await self.authority.signing_pin()
        grant, issuer = TrackerGrant(pin, (node_id, raft)), Issuer("ana", MAKER, maker_node)
        command = c.CreateInvite(grant, hash_secret(secret), now_ms + valid_ms, "", now_ms, issuer)
        await self.service.write_idempotent(command)
        return str(InviteLink("tracker", "", "https://localhost:7000", secret, pin, node=grant.only_for))


@pytest.fixture
async def inviter(authority: NodeAuthority, tmp_path: Path) -> AsyncIterator[Inviter]:
    async with (
        running(tmp_path / "memory", authority=authority) as trackers,
        TrackerClient([trackers[0].url], ca=ca_file()) as client,
    ):
        await trackers[0].service.write_idempotent(c.PutOperator(MAKER, "ana", "", 1, 1 << 60))
        yield Inviter(trackers[0].service, authority, client)


async def test_invite_admits_one_key_and_allows_retries(inviter: Inviter) -> None:
    invite, key = await inviter.invite(), certs.new_key()
    for user in ("ben", "cho"):
        answer = await inviter.client.with_login(make_login()).join_node(
            join_body(invite, key=key, user=user)
        )
        certificate = certs.parse_certificate(answer.certificate_pem)
        assert certs.identity_in_certificate(certificate, certs.NODE_URI) == "n2"
        assert certs.spki(certificate.public_key()) == certs.spki(key.public_key())
    assert [user for user, _ in inviter.service.machine.state.users.items()] == ["ben"]


async def test_invite_admits_one_of_two_concurrent_keys(inviter: Inviter) -> None:
    invite = await inviter.invite()
    answers = await asyncio.gather(
        *(inviter.client.join_node(join_body(invite)) for _ in range(2)), return_exceptions=True
    )
    (rejected,) = [answer for answer in answers if not isinstance(answer, t.JoinNodeResponse)]
    assert "already used" in str(rejected)


@pytest.mark.parametrize("end", ["time", "revocation", "operator", "node", "CA"])
async def test_invite_becomes_invalid(inviter: Inviter, first: NodeConfig, end: str) -> None:
    invite = await inviter.invite(
        valid_ms=0 if end == "time" else 3_600_000, maker_node="removed" if end == "node" else None
    )
    if end == "revocation":
        await inviter.service.write_idempotent(c.RevokeInvite("tracker", "all"))
    elif end == "operator":
        await inviter.service.write_idempotent(c.RevokeOperator(MAKER, 1))
    elif end == "CA":  # This also applies in the middle of a rotation.
        await CertificateRenewal(first, [], lambda: None).next_ca()
    with pytest.raises(ApiProblem, match="expired, was revoked"):
        await inviter.client.join_node(join_body(invite))
    if end == "node":  # A later node with the same id must not revive the invite.
        await until(lambda: not len(inviter.service.machine.state.invites))


async def test_invalid_join_is_rejected_without_using_the_invite(inviter: Inviter) -> None:
    invite = await inviter.invite()
    for changes, words in [
        ({"secret": "x" * 43}, "expired, was revoked"),
        ({"id": "n1"}, "already has a node"),
        ({"id": "n3"}, "is for n2"),
        ({"raft": "elsewhere:1"}, "is for n2"),
        ({"csr_pem": "nonsense"}, "certificate request"),
        ({"peer_ca_csr_pem": "nonsense"}, "certificate request"),
        ({"http": "nonsense"}, "HOST:PORT"),
    ]:
        with pytest.raises(ApiProblem, match=words):
            await inviter.client.join_node(join_body(invite, **changes))
    with pytest.raises(ApiProblem) as taken:
        await inviter.client.join_node(join_body(invite, id="n1"))
    assert "cluster remove n1" in taken.value.hint
    await inviter.client.join_node(join_body(invite))


async def test_malformed_invite_is_rejected(tmp_path: Path) -> None:
    group_link = f"https://h:1/join#1.crew.{new_secret()}.{new_secret()}"
    for text in (
        "",
        "x",
        group_link,
        "trimaran-invite-1.",
        "trimaran-invite-1.é",
        "trimaran-invite-1.AAAAAAAA",
    ):
        with pytest.raises(AuthorityError):
            await init_join(text, tmp_path / "node", {}, {})


class Joiner:
    """A node that was certified, with the Raft port it will listen on."""

    def __init__(self, folder: Path, node_id: str) -> None:
        self.folder, self.node_id, self.key = folder, node_id, certs.new_key()
        folder.mkdir()
        (self.port,) = free_ports(1)

    async def joins(self, inviter: Inviter) -> None:
        invite = await inviter.invite(self.node_id, f"127.0.0.1:{self.port}")
        answer = await inviter.client.join_node(join_body(invite, key=self.key))
        for name, content in (
            ("ca", answer.ca_pem),
            ("certificate", answer.certificate_pem),
            ("key", certs.key_pem(self.key).decode()),
        ):
            (self.folder / name).write_text(content)

    async def listens(self) -> asyncio.Server:
        context = certs.mutual_context(
            ssl.PROTOCOL_TLS_SERVER, *(self.folder / name for name in ("ca", "certificate", "key"))
        )
        return await asyncio.start_server(hang_up, "127.0.0.1", self.port, ssl=context)


async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


async def test_only_the_invited_node_is_admitted_once_it_responds_and_only_once(
    inviter: Inviter, first: NodeConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any other server would stay a learner forever, which would block all further additions."""
    asked: list[str] = []
    failures = [MembershipError("another change is under way"), MembershipUnknownError("the leader changed")]

    async def add_node(node: NodeInfo, *, deadline_seconds: float) -> None:
        asked.append(node.node_id)
        if failures:
            raise failures.pop()

    monkeypatch.setattr(inviter.service.consensus, "add_node", add_node)
    files = first.folder.ca, first.folder.certificate, first.folder.key
    admit = NodeAdmission(inviter.service, certs.mutual_context(ssl.PROTOCOL_TLS_CLIENT, *files)).admit
    joiner, other = Joiner(tmp_path / "n2", "n2"), Joiner(tmp_path / "n3", "n3")
    await joiner.joins(inviter)
    await other.joins(inviter)
    await admit()
    async with await asyncio.start_server(hang_up, "127.0.0.1", joiner.port):
        await admit()
    other.port = joiner.port
    async with await other.listens():  # A node of the cluster, but not the invited one.
        await admit()
    assert asked == []
    async with await joiner.listens():
        for _ in range(5):
            await admit()
    assert asked == ["n2"] * 3, "until the leader confirms it, and never again"


async def test_node_without_the_ca_key_reports_an_error(authority: NodeAuthority, first: NodeConfig) -> None:
    first.folder.ca_key.unlink()
    with pytest.raises(AuthorityError, match="does not hold the cluster CA's key"):
        await authority.signing_pin()


async def test_peers_are_certified_for_days(authority: NodeAuthority) -> None:
    key = certs.new_key()
    peer_id = certs.peer_id_from_key(key.public_key())
    pem = await authority.certify_peer(peer_id, certs.make_peer_csr(key))
    assert pem.count("BEGIN CERTIFICATE") == 2
    days = (certs.parse_certificate(pem).not_valid_after_utc - utc_now()).total_seconds() / 86_400
    assert 1 < days <= PEER_DAYS
    with pytest.raises(AuthorityError) as caught:
        await authority.certify_peer("a" * 52, certs.make_peer_csr(key))
    assert caught.value.field == "csr_pem"


def test_data_folder_cannot_be_initialized_twice(first: NodeConfig) -> None:
    with pytest.raises(ConfigError, match="already"):
        init_first(first.data_dir, {"node_id": "n9", "http": "h:1", "raft": "h:2"}, {})
    assert first.data_dir.stat().st_mode & 0o077 == 0
    for private in (
        first.folder.ca_key,
        first.folder.key,
        first.folder.peer_authority_key,
        first.folder.operator_key,
    ):
        assert private.stat().st_mode & 0o777 == 0o600


# --- renewal ------------------------------------------------------------------------------------


def test_nothing_is_renewed_before_it_is_due(first: NodeConfig) -> None:
    assert not renew_if_due(first, utc_now() + timedelta(days=NODE_DAYS * 0.5))


async def test_certificates_are_renewed_automatically_with_the_same_key(first: NodeConfig) -> None:
    folder = first.folder
    before = certs.load_certificate(folder.certificate)
    peers_before = certs.load_certificate(folder.peer_authority)
    context = tls.https_context(folder.ca, folder.certificate, folder.key)
    told: list[int] = []
    later = utc_now() + timedelta(days=NODE_DAYS * 0.7)
    renewal = CertificateRenewal(first, [context], lambda: told.append(1), now=lambda: later)
    assert await renewal.check()
    after = certs.load_certificate(folder.certificate)
    assert after.not_valid_after_utc > before.not_valid_after_utc
    assert (
        certs.load_certificate(folder.peer_authority).not_valid_after_utc > peers_before.not_valid_after_utc
    )
    assert certs.key_fingerprint(after.public_key()) == certs.key_fingerprint(before.public_key())
    assert told == [1]
    assert not await renewal.check()


async def test_certificates_are_renewed_when_a_clock_that_was_behind_is_corrected(
    first: NodeConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.node.certificates.renewal.CLOCK_POLL_SECONDS", 0.01)
    readings: list[datetime] = []
    error = timedelta(0)

    def now() -> datetime:
        readings.append(utc_now() + error)
        return readings[-1]

    renewals: list[int] = []
    task = asyncio.create_task(CertificateRenewal(first, [], lambda: renewals.append(1), now=now).run())
    try:
        await until(lambda: readings)
        error = timedelta(days=2 * NODE_DAYS)
        await until(lambda: renewals)
    finally:
        await cancel_and_wait(task)


def test_a_ca_that_was_created_while_the_clock_was_ahead_is_valid_now() -> None:
    authority = tls.ClusterAuthority.make("early", now=utc_now() + timedelta(days=31))
    assert authority.certificate.not_valid_before_utc < utc_now()


async def test_node_that_cannot_renew_logs_a_warning_and_continues(
    first: NodeConfig, caplog: pytest.LogCaptureFixture
) -> None:
    first.folder.ca_key.unlink()
    later = utc_now() + timedelta(days=NODE_DAYS * 0.7)
    renewal = CertificateRenewal(
        first, [ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)], lambda: None, now=lambda: later
    )
    for _ in range(3):
        assert not await renewal.check()
    assert len([r for r in caplog.records if "cannot be renewed" in r.getMessage()]) == 1
