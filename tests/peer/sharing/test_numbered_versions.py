"""A peer publishes numbered versions, and names one as NAME@N."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from cluster.client.errors import ApiProblem
from testkit.files import paused_hashing
from testkit.peers.devices import Devices, fails
from testkit.peers.raw_member import raw_member
from testkit.waiting import until
from trimaran.errors import ConflictError, DeniedError


async def test_a_version_that_came_during_the_hashing_is_not_replaced(
    devices: Devices, tmp_path: Path
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    (adas := tmp_path / "adas").write_text("one")
    (bens := tmp_path / "bens").write_text("ben's")
    await ada.share(adas, name="plan")
    with pytest.raises(DeniedError) as rejected:
        await ben.share(bens, name="plan", replace=True)
    assert "editors boats/plan all" in rejected.value.hint
    await ada.configure_group(editors="all")

    adas.write_text("two")
    with paused_hashing() as is_paused:
        sharing = asyncio.create_task(ada.share(adas, name="plan", replace=True))
        await until(is_paused)
        assert (await ben.share(bens, name="plan", message="mine", force=True)).version == 2
    with pytest.raises(ConflictError, match=r"'ben'.* 2"):
        await sharing
    assert [(file.version, file.shared_by, file.message) for file in await ada.log("boats/plan")] == [
        (1, "ada", ""),
        (2, "ben", "mine"),
    ]


@pytest.mark.parametrize("name", ["model@1", "model@7", "model@@1", "model@01"])
async def test_a_name_that_looks_like_a_version_is_rejected(
    devices: Devices, tmp_path: Path, name: str
) -> None:
    ada, source = await devices.add("ada"), tmp_path / "model"
    source.write_text("weights")
    await ada.share(source, "boats")
    await fails("bad-name", ada.share(source, name=name))
    await fails("bad-name", ada.mv("boats/model", name))

    # A hostile member skips the checks of the client.
    attacker = await raw_member(devices, "ada")
    (file,) = await ada.ls()
    assert (await attacker.publish(name, file)).status == 400
    with pytest.raises(ApiProblem) as rejected:
        await attacker.trackers.rename_file("boats", "model", name)
    assert rejected.value.status == 400
    assert [file.name for file in await ada.ls("boats")] == ["model"]


@pytest.mark.parametrize("name", ["icon@2x.png", "model@", "@1", "model@1@"])
async def test_other_names_with_an_at_sign_have_versions(devices: Devices, tmp_path: Path, name: str) -> None:
    ada, source = await devices.add("ada"), tmp_path / "source"
    for text in ("first", "second"):
        source.write_text(text)
        await ada.share(source, "boats", name=name, replace=True)
    await ada.rm(f"boats/{name}@1")
    assert [file.version for file in await ada.log(f"boats/{name}")] == [2]
    await ada.rm(f"boats/{name}")
    assert await ada.ls("boats") == []
