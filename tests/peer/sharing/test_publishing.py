"""Publishing a file under a name that the group may have already."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cluster.api.invite_links import InviteLink, new_secret
from state_machine.names import ANY_KEY
from testkit.peers.sessions import Peers, Session, get, share
from trimaran.errors import Exit, TrimaranError


async def test_the_same_file_with_another_mode_is_no_other_content(peers: Peers, tmp_path: Path) -> None:
    """On a stick, all files look executable."""
    source = tmp_path / "film.mkv"
    source.write_bytes(os.urandom(300_000))
    (tmp_path / "stick").mkdir()
    copy = tmp_path / "stick/film.mkv"
    copy.write_bytes(source.read_bytes())
    copy.chmod(0o777)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    first = await share(ada, source)
    assert (await share(ben, copy)).manifest_id == first.manifest_id


async def test_a_name_from_a_mac_is_shared_in_the_form_that_the_trackers_store(
    peers: Peers, tmp_path: Path
) -> None:
    source = tmp_path / "cafe\u0301.txt"
    source.write_bytes(b"menu")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    assert (await share(ada, source)).name == "caf\u00e9.txt"
    await get(ben, "caf\u00e9.txt", tmp_path / "there")
    assert (tmp_path / "there/caf\u00e9.txt").read_bytes() == b"menu"


async def with_key(peers: Peers) -> Session:
    await peers.account("ada")
    key = InviteLink("key", "boats", "https://unused:1", new_secret(), new_secret())
    await peers.trackers.access_key("boats", peers.owner, key.secret, write=True)
    return await peers.add(ANY_KEY, str(key))


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_changed_own_file_is_called_a_new_version(
    peers: Peers, tmp_path: Path, has_key: bool
) -> None:
    source = tmp_path / "photos"
    source.mkdir()
    (source / "a").write_bytes(b"a")
    ada = await (with_key(peers) if has_key else peers.open("ada"))
    assert (await share(ada, source)).files == 1
    (source / "b").write_bytes(b"b")
    with pytest.raises(TrimaranError, match="You share other content") as refused:
        await share(ada, source)
    assert refused.value.exit_code is Exit.CONFLICT
    assert "--replace" in refused.value.hint
