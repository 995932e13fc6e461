"""A peer publishes numbered versions, and names one as NAME@N."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from peer.sharing.publisher import Publisher
from peer.verbs import files, groups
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
    assert "group editors boats all" in refused.value.hint
    await groups.set_editors(host_of(ada), "boats", "all")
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


async def test_a_file_with_an_at_sign_stays_usable_and_captures_no_version(
    peers: Peers, tmp_path: Path
) -> None:
    ada, source = await peers.open("ada"), tmp_path / "source"
    host = host_of(ada)
    for number, name in enumerate(["model", "model", "model@1", "model@7"]):
        (source := source.with_name(str(number))).write_text(str(number))
        await share(ada, source, name, replace=True)
    assert await files.resolve(host, "boats", "model@2") == ("model", 2)
    assert await files.resolve(host, "boats", "model@7") == ("model@7", None)
    with pytest.raises(UsageError) as refused:
        await files.remove(host, "boats/model@1")
    assert refused.value.hint == "Write boats/model@@1 for the version, or boats/model@1@ for the file."
    await files.remove(host, "boats/model@@1")
    await files.remove(host, "boats/model@1@")
    assert [each.version for each in await files.versions(host, "boats/model")] == [2]
    assert [each.name for each in await files.list_files(host, "boats")] == ["model", "model@7"]
