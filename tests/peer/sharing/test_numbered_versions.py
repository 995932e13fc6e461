"""A peer publishes numbered versions, and names one as NAME@N."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from cluster.client.errors import ApiProblem
from peer.sharing.publisher import Publisher
from peer.verbs import files, groups, versions
from state_machine.commands import PublishVersion
from testkit.peers.sessions import Peers, host_of, ignore, share
from trimaran.errors import ConflictError, DeniedError, UsageError


async def test_a_version_that_came_during_the_hashing_is_not_replaced(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await peers.open("ada"), await peers.open("ben")
    (adas := tmp_path / "adas").write_text("one")
    (bens := tmp_path / "bens").write_text("ben's")
    await share(ada, adas, "plan")
    with pytest.raises(DeniedError) as refused:
        await share(ben, bens, "plan", replace=True)
    assert "group config boats editors all" in refused.value.hint
    await groups.config(host_of(ada), "boats", {"editors": "all"})
    hash_files = Publisher.hash

    async def hash_while_ben_publishes(*arguments: Any) -> Any:
        monkeypatch.setattr(Publisher, "hash", hash_files)
        options = {"replace": True, "on_progress": ignore}
        assert (await ben.share(bens, "boats", "plan", message="mine", **options)).version == 2
        return await hash_files(*arguments)

    monkeypatch.setattr(Publisher, "hash", hash_while_ben_publishes)
    adas.write_text("two")
    with pytest.raises(ConflictError, match="'ben' published version 2"):
        await share(ada, adas, "plan", replace=True)
    listed = await files.versions(host_of(ada), "boats/plan")
    assert [(each.version, each.shared_by, each.message) for each in listed] == [
        (1, "ada", ""),
        (2, "ben", "mine"),
    ]


@pytest.mark.parametrize("name", ["model@1", "model@7", "model@@1", "model@01"])
async def test_a_name_that_looks_like_a_version_is_rejected(peers: Peers, tmp_path: Path, name: str) -> None:
    ada, source = await peers.open("ada"), tmp_path / "model"
    source.write_text("weights")
    await share(ada, source)
    for attempt in (
        lambda: share(ada, source, name),
        lambda: versions.rename(host_of(ada), "boats/model", name),
    ):
        with pytest.raises(UsageError) as raised:
            await attempt()
        assert raised.value.code == "bad-name"

    # A hostile member skips the checks of the client.
    client = (await ada.start_engine()).client
    (file,) = await files.list_files(host_of(ada), "boats")
    fields = ("kind", "size_bytes", "pieces", "piece_bytes", "manifest_id")
    content = dict(**{field: getattr(file, field) for field in fields})
    for request in (
        lambda: client.publish_file(PublishVersion("boats", name, **content)),
        lambda: client.rename_file("boats", "model", name),
    ):
        with pytest.raises(ApiProblem) as rejected:
            await request()
        assert rejected.value.status == 400
    assert [file.name for file in await files.list_files(host_of(ada), "boats")] == ["model"]


@pytest.mark.parametrize("name", ["icon@2x.png", "model@", "@1", "model@1@"])
async def test_other_names_with_an_at_sign_have_versions(peers: Peers, tmp_path: Path, name: str) -> None:
    ada, source = await peers.open("ada"), tmp_path / "source"
    for text in ("first", "second"):
        source.write_text(text)
        await share(ada, source, name, replace=True)
    await files.remove(host_of(ada), f"boats/{name}@1")
    assert [file.version for file in await files.versions(host_of(ada), f"boats/{name}")] == [2]
    await files.remove(host_of(ada), f"boats/{name}")
    assert await files.list_files(host_of(ada), "boats") == []
