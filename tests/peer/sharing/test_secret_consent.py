"""Consent to share a file that looks secret covers only the files that the user named."""

from __future__ import annotations

from pathlib import Path

import pytest

from peer.verbs import files
from testkit.peers.manifests import write_content
from testkit.peers.sessions import Peers, host_of, share
from testkit.waiting import until
from trimaran.errors import TrimaranError

PRIVATE_KEY = b"-----BEGIN PRIVATE KEY-----\nabc"


def flagged(error: TrimaranError) -> list[str]:
    assert error.code == "secrets"
    return [detail.partition(": ")[0] for detail in error.details]


async def test_a_new_secret_needs_new_consent(peers: Peers, tmp_path: Path) -> None:
    ana, model = await peers.open("ana"), write_content(tmp_path / "model", {"test: [1].p12": b"harmless"})
    await share(ana, model, allow_secrets=("/test:\\ \\[1\\].p12",))
    assert (await share(ana, write_content(model, {"readme": b"text"}), replace=True)).version == 2

    with pytest.raises(TrimaranError) as raised:
        await share(ana, write_content(model, {".env": b"password", "a: b.p12": b"key"}), replace=True)
    assert flagged(raised.value) == ["/.env", "/a:\\ b.p12"]
    assert (await share(ana, model, replace=True, allow_secrets=flagged(raised.value))).files == 4

    with pytest.raises(TrimaranError) as raised:
        await share(ana, model, replace=True, allow_secrets=("!/.env",))
    assert flagged(raised.value) == ["/.env"]


@pytest.mark.parametrize("name", ["sub/.env", "server.pem", "id_rsa"], ids=["added", "edited", "was-a-link"])
async def test_the_watcher_does_not_publish_a_new_secret(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    peers.set_timings(settle_seconds=0.2)
    ana = await peers.open("ana")
    model = write_content(
        tmp_path / "model", {".env": b"harmless", "sub/a": b"a", "server.pem": b"public", "id_rsa": ".env"}
    )
    await share(ana, model, watch=True, allow_secrets=("/.env",))
    write_content(tmp_path, {"key": PRIVATE_KEY})
    (tmp_path / "key").replace(model / name)

    async def is_published() -> bool:
        return any(file.version > 1 for file in await files.versions(host_of(ana), "boats/model"))

    async def is_decided() -> bool:
        return await is_published() or any(f"/{name}: " in row.reason for row in await ana.ps())

    await until(is_decided)
    assert not await is_published()


async def test_a_private_mode_alone_does_not_make_a_secret(peers: Peers, tmp_path: Path) -> None:
    ana, model = await peers.open("ana"), write_content(tmp_path / "model", {"model.safetensors": b"weights"})
    (model / "model.safetensors").chmod(0o600)
    assert (await share(ana, model)).files == 1

    (write_content(model, {"deploy": PRIVATE_KEY}) / "deploy").chmod(0o600)
    with pytest.raises(TrimaranError) as raised:
        await share(ana, model, replace=True)
    assert flagged(raised.value) == ["/deploy"]
