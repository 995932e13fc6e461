"""The store reads a working copy's own files, and never what a symbolic link has put at their paths."""

from __future__ import annotations

import shutil

import pytest
from msgspec.structs import replace

from peer.home.records import Selection
from peer.manifest import FileEntry
from peer.storage.plan import Policy
from peer.storage.rows import NEW_TREE, FileStatus
from peer.sync.scan.comparison import Comparison
from peer.sync.state.local_state import Observation
from testkit.peers import receiver
from testkit.peers.manifests import Shared, write_content
from testkit.peers.receiver import CREW, Receiver
from trimaran.chunks import blake3_digest

GUESS = b"pin=4"


def is_served(ben: Receiver) -> bool:
    entry = FileEntry(path="guess", size_bytes=len(GUESS), file_hash=blake3_digest(GUESS))
    return ben.store.read_range(CREW, entry, 0, len(GUESS)) is not None


@pytest.mark.parametrize("secret", [GUESS, GUESS + b"826"])
@pytest.mark.parametrize(("link", "target"), [("a", "s"), ("a/b", "../s/b"), ("a/b/c", "../../s/b/c")])
def test_a_link_does_not_confirm_a_guess(ben: Receiver, link: str, target: str, secret: bytes) -> None:
    ben.get({"a/b/c": GUESS})
    assert is_served(ben)
    shutil.rmtree(ben.target / "a")
    write_content(ben.target, {"s/b/c": secret, link: target})
    assert not is_served(ben)

    # The status decides which pieces are announced, so it must not depend on the link's target either.
    found = Comparison(ben.copy, None, ben.store, Observation(), on_read=lambda _: None).run()
    assert found.modified["boat/a/b/c"].status is FileStatus.MISSING

    # An update that assembles a new tree has the same paths in its staging folder.
    ben.store.index.write_journal(ben.copy, found.modified, [])
    (ben.staging_path / NEW_TREE).mkdir(parents=True)
    ben.target.rename(ben.staging_path / NEW_TREE / "boat")
    assert not is_served(ben)


def test_the_root_of_a_working_copy_may_be_a_link(ben: Receiver) -> None:
    ben.get({"a/b": GUESS})
    ben.target.symlink_to(ben.target.rename(ben.target.with_name("moved")))
    assert is_served(ben)
    assert (
        not Comparison(ben.copy, None, ben.store, Observation(), suspect={"boat/a/b"}, on_read=lambda _: None)
        .run()
        .modified
    )


@pytest.mark.parametrize("policy", [Policy.MERGE, Policy.REPLACE])
def test_no_row_stays_below_a_directory_that_a_link_replaces(
    ben: Receiver, policy: Policy, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben.get({"a/excluded": GUESS})
    monkeypatch.setattr(receiver, "Selection", lambda: Selection(exclude=("excluded",)))
    ben.get({"a": "s", "s": None}, policy)
    assert ben.store.index.rows(ben.copy).keys() == {"boat", "boat/a", "boat/s"}


def test_the_available_pieces_follow_every_change_of_the_index(ben: Receiver) -> None:
    """The first file is in a full page, whose result is cached, and it alone covers the first piece."""
    content = {"a": bytes(range(256)) * 1024, **dict.fromkeys(map("b{}".format, range(1100))), "c": b"last"}
    manifest, index = Shared(content).manifest, ben.store.index

    def measure() -> tuple[int, bool]:
        return ben.store.available_pieces(CREW, manifest)

    assert measure() == (0b00, False)
    ben.get(content)
    assert measure() == (0b11, True)
    assert ben.store.available_pieces(CREW._replace(id=99), manifest) == (0b00, False)
    row = index.rows(ben.copy)["boat/a"]
    index.update_file_states(ben.copy, {"boat/a": replace(row, status=FileStatus.CHANGED)})
    assert measure() == (0b11, False)
    index.apply_row_changes(ben.copy, {"boat/a": replace(row, content=bytes(32))})
    assert measure() == (0b10, False)
    index.apply_row_changes(ben.copy, {"boat/a": row})
    ben.get({**content, "a": b"other"})
    assert measure() == (0b11, True), "the trash has the file"
    index.delete_trash(index.trash())
    assert measure() == (0b10, False)
