"""Newer work must survive stale working copies, a tracker restore and a failed build."""

from __future__ import annotations

import pytest
from deployment import GROUP, Deployment, read_text, wait_for_text, write_files

pytestmark = pytest.mark.long


def test_synced_folder_keeps_a_version_that_the_restored_tracker_has_lost(deployment: Deployment) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    doc = write_files(ana.folder / "doc", {"plan": "monday"})
    ana.share(doc)
    ben.sync()
    wait_for_text(ben.synced / "doc/plan", "monday")
    deployment.save_snapshot()
    ana.share(write_files(doc, {"plan": "tuesday", "results": "new"}))
    wait_for_text(ben.synced / "doc/plan", "tuesday")
    wait_for_text(ben.synced / "doc/results", "new")

    deployment.restore_snapshot()
    deployment.wait_until_synced(ben)

    contents = [read_text(ben.synced / "doc" / name) for name in ("plan", "results")]
    assert contents == ["tuesday", "new"], "the newer version is still in the folder"


def test_stale_original_does_not_undo_a_version_from_another_device(deployment: Deployment) -> None:
    desktop, laptop = deployment.owner, deployment.add_owner_device("laptop")
    thesis = write_files(desktop.folder / "thesis", {"1.tex": "intro"})
    desktop.share(thesis)
    laptop.sync()
    deployment.wait_until_synced(laptop)
    laptop.share(write_files(laptop.synced / "thesis", {"2.tex": "a week of work"}))

    error = desktop.try_share(write_files(thesis, {"1.tex": "intro, without the typo"}))

    assert error in (None, "stale-copy")
    deployment.wait_until_synced(laptop)
    is_kept = desktop.has_file("thesis/2.tex") and (laptop.synced / "thesis/2.tex").exists()
    assert is_kept, "the group and the laptop still have the new chapter"


@pytest.mark.parametrize("editor", ["another member", "the same user"])
def test_stale_download_cannot_replace_a_newer_version(deployment: Deployment, editor: str) -> None:
    desktop = deployment.owner
    laptop = (
        deployment.add_member("ben") if editor == "another member" else deployment.add_owner_device("laptop")
    )
    thesis = write_files(desktop.folder / "thesis", {"one": "1", "two": "1"})
    desktop.share(thesis)
    desktop.cli.answer("sync", "editors", f"{GROUP}/thesis", "all")
    laptop.get("thesis", laptop.folder)
    desktop.share(write_files(thesis, {"one": "a week of work"}))

    error = laptop.try_share(write_files(laptop.folder / "thesis", {"two": "a comma"}))

    assert error in (None, "stale-copy")
    assert error == "stale-copy", "the stale working copy is rejected"


@pytest.mark.parametrize("force", [False, True], ids=["plain", "forced"])
def test_empty_build_does_not_replace_a_site(deployment: Deployment, force: bool) -> None:
    """CI jobs pass `--force` routinely, so that option must not count as consent to a mass deletion."""
    ana = deployment.owner
    site = write_files(ana.folder / "site", {f"{number}.html": str(number) for number in range(20)})
    ana.share(site)
    for page in site.iterdir():
        page.unlink()

    error = ana.try_share(site, force=force)

    assert error and ana.count_versions("site") == 1, "the empty folder is rejected"
