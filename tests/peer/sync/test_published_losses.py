"""What "restore" brings back of the versions that were published before the question about an accident."""

from __future__ import annotations

from peer.manifest import FileEntry, Manifest
from peer.sync.planning.published_losses import losses_between, without_moves


def folder(**contents: bytes) -> Manifest:
    return Manifest.of("folder", [FileEntry(path, 1, content * 32) for path, content in contents.items()])


def test_a_move_is_no_loss_even_if_its_halves_are_in_two_versions() -> None:
    first = folder(moved=b"m", deleted=b"d", twin=b"d")
    second = folder(twin=b"d")
    third = folder(twin=b"d", renamed=b"m")
    losses = dict(losses_between(first, second, ()))
    assert losses.keys() == {"moved", "deleted"}
    assert without_moves(losses, first, third).keys() == {"deleted"}
