"""Consent to share a file that looks secret covers only the files that the user named."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from testkit.peers.devices import Devices
from testkit.peers.manifests import write_content
from testkit.waiting import until
from trimaran.chunks import chunk_file
from trimaran.errors import TrimaranError

PRIVATE_KEY = b"-----BEGIN PRIVATE KEY-----\n" + b"A" * 64


def flagged(error: TrimaranError) -> list[str]:
    assert error.code == "secrets"
    return [detail.partition(": ")[0] for detail in error.details]


async def test_a_new_secret_needs_new_consent(devices: Devices, tmp_path: Path) -> None:
    ana, model = await devices.add("ana"), write_content(tmp_path / "model", {"test: [1].p12": b"harmless"})
    await ana.share(model, "boats", allow_secrets=("/test:\\ \\[1\\].p12",))
    assert (await ana.share(write_content(model, {"readme": b"text"}), "boats", replace=True)).version == 2

    with pytest.raises(TrimaranError) as raised:
        await ana.share(
            write_content(model, {".env": b"password", "a: b.p12": b"key"}), "boats", replace=True
        )
    assert flagged(raised.value) == ["/.env", "/a:\\ b.p12"]
    assert (await ana.share(model, "boats", replace=True, allow_secrets=flagged(raised.value))).files == 4

    with pytest.raises(TrimaranError) as raised:
        await ana.share(model, "boats", replace=True, allow_secrets=("!/.env",))
    assert flagged(raised.value) == ["/.env"]


@pytest.mark.parametrize(
    "others",
    [{}, {".env": b"password"}, {"long.txt": b"text\n" * 50_000 + PRIVATE_KEY}],
    ids=["alone", "with-a-name", "with-a-long-file"],
)
async def test_keys_in_small_files_are_all_listed_before_a_large_file_is_hashed(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others: dict[str, bytes]
) -> None:
    monkeypatch.setattr("peer.sync.publish.hashing._CORES", 1)
    monkeypatch.setattr("peer.storage.hasher.chunk_file", hashing := Mock(wraps=chunk_file))
    secrets = {"x.txt": PRIVATE_KEY, "y/z.json": b" " * 60_000 + PRIVATE_KEY, **others}
    ana = await devices.add("ana")
    model = write_content(tmp_path / "model", {"a.bin": bytes(100_000), **secrets})

    with pytest.raises(TrimaranError) as raised:
        await ana.share(model, "boats")

    assert sorted(flagged(raised.value)) == sorted(f"/{path}" for path in secrets)
    hashing.assert_not_called()
    assert not await ana.ls("boats")
    assert (await ana.share(model, "boats", allow_secrets=flagged(raised.value))).files == len(secrets) + 1


@pytest.mark.parametrize("name", ["sub/.env", "server.pem", "id_rsa"], ids=["added", "edited", "was-a-link"])
async def test_the_watcher_does_not_publish_a_new_secret(devices: Devices, tmp_path: Path, name: str) -> None:
    ana = await devices.add("ana")
    model = write_content(
        tmp_path / "model", {".env": b"harmless", "sub/a": b"a", "server.pem": b"public", "id_rsa": ".env"}
    )
    await ana.send_only(model, allow_secrets=("/.env",))
    write_content(tmp_path, {"key": PRIVATE_KEY})
    (tmp_path / "key").replace(model / name)

    async def is_published() -> bool:
        return any(file.version > 1 for file in await ana.log("boats/model"))

    async def is_decided() -> bool:
        return await is_published() or any(
            row.reason_code == "secrets" and f"/{name}: " in row.reason for row in await ana.transfers.list()
        )

    await until(is_decided)
    assert not await is_published()


async def test_a_private_mode_alone_does_not_make_a_secret(devices: Devices, tmp_path: Path) -> None:
    ana, model = (
        await devices.add("ana"),
        write_content(tmp_path / "model", {"model.safetensors": b"weights"}),
    )
    (model / "model.safetensors").chmod(0o600)
    assert (await ana.share(model, "boats")).files == 1

    (write_content(model, {"deploy": PRIVATE_KEY}) / "deploy").chmod(0o600)
    with pytest.raises(TrimaranError) as raised:
        await ana.share(model, "boats", replace=True)
    assert flagged(raised.value) == ["/deploy"]
