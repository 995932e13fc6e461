"""Pins a replica's directory, which `replica export` must be able to read without a home or a tracker."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from golden_files import archive, assert_matches_golden, extract
from samples import GROUP, MTIME_NS, PEER_ID, SMALL_FILES, manifest_of, open_store
from type_descriptions import describe_types

from peer.replica.directory import (
    REPLICA_FORMAT,
    Owner,
    PlainFiles,
    ShareRecord,
    migrate,
    read_owner,
    read_records,
    take_ownership,
)
from peer.replica.export import export_version
from peer.replica.objects import ObjectStore, StoredShare
from peer.replica.plain_files import materialize
from peer.replica.rules import StoredVersion
from peer.storage.trash import Trash
from trimaran import __version__
from trimaran.errors import UsageError

MANIFEST = manifest_of(SMALL_FILES)
VERSION = StoredVersion(
    version_id=9,
    number=2,
    manifest_id=MANIFEST.id,
    shared_by="ana",
    shared_at="2023-11-14T22:13:20Z",
    message="Add a script",
    era=1,
    revision=10,
    is_whole=True,
    was_whole=True,
)


def test_the_types_in_a_replica_are_unchanged() -> None:
    assert_matches_golden("replica_types.txt", describe_types({"index.json": ShareRecord}))


def test_a_replica_is_written_as_before(tmp_path: Path) -> None:
    folder = tmp_path / "replica"
    take_ownership(folder, GROUP, PEER_ID)
    record = ShareRecord(
        share_id=8,
        name="plans",
        versions=[VERSION],
        plain=PlainFiles(name="plans"),
        unevictable={MANIFEST.files[0].file_hash},
    )
    share = StoredShare(folder, record)
    share.directory.save_manifest(MANIFEST)
    with open_store(tmp_path / "home") as store:
        objects = ObjectStore(folder, GROUP, store, Trash(store, lambda rows: None))
        for entry in MANIFEST.files:
            downloaded = tmp_path / "downloaded"
            downloaded.write_bytes(SMALL_FILES[entry.path])
            objects.add(share, {entry.file_hash: downloaded})
        record.plain = materialize(objects, share, MANIFEST, now=0.0, has_space=lambda _: True)
    share.save()
    release_file = folder / REPLICA_FORMAT.release_file
    assert release_file.read_text() == f"{__version__}\n"
    release_file.unlink()  # It would change the sample with every release.
    assert_matches_golden("replica.txt", archive(folder))


def test_a_version_is_exported_from_the_golden_replica(golden: Path, tmp_path: Path) -> None:
    folder, output = tmp_path / "replica", tmp_path / "output"
    extract(golden / "replica.txt", folder)
    assert read_owner(folder) == Owner(group_key="crew/4", peer_id=PEER_ID)
    migrate(folder)
    (record,) = read_records(folder)
    assert (record.share_id, record.name, record.versions) == (8, "plans", [VERSION])
    assert (record.object_count, record.unevictable) == (3, {MANIFEST.files[0].file_hash})
    assert (record.plain.name, record.plain.manifest_id) == ("plans", MANIFEST.id)

    export_version(folder, "plans@2", file_id=None, output=output)
    assert {path: (output / path).read_bytes() for path in SMALL_FILES} == SMALL_FILES
    assert os.access(output / "bin/run", os.X_OK)
    assert (output / "bin/run").stat().st_mtime_ns == MTIME_NS
    assert (output / "start").readlink() == Path("bin/run")
    assert (output / "drafts").is_dir()


@pytest.mark.parametrize(
    ("marker", "message"),
    [(f"3\ncrew/4 {PEER_ID}\n", "upgrade Trimaran"), (f"crew/4 {PEER_ID}\n", "another version")],
)
def test_a_replica_of_another_format_is_rejected_and_left_unchanged(
    golden: Path, tmp_path: Path, marker: str, message: str
) -> None:
    folder = tmp_path / "replica"
    extract(golden / "replica.txt", folder)
    (folder / ".trimaran/replica").write_text(marker)
    before = archive(folder)
    with pytest.raises(UsageError, match=message):
        export_version(folder, "plans@2", file_id=None, output=tmp_path / "output")
    with pytest.raises(UsageError, match=message):
        take_ownership(folder, GROUP, PEER_ID)
    assert archive(folder) == before
