"""The rules of a synced folder: which shares are downloaded, in which order, and why the others are skipped."""

from __future__ import annotations

from peer.follow.rules import GroupFile, HoldReason, Kind, Local, Rules

from peer.settings import SyncOptions


def test_started_downloads_come_first_and_then_the_smallest() -> None:
    files = [
        GroupFile(name="large", size_bytes=9),
        GroupFile(name="begun", size_bytes=20, is_downloading=True),
        GroupFile(name="small", size_bytes=1, local=Local.EARLIER),
        GroupFile(name="here", size_bytes=1, local=Local.CURRENT),
    ]
    plan = Rules(SyncOptions()).plan(files)
    assert (plan.here, plan.coming) == (1, ["begun", "small", "large"])


def test_filters_and_size_limits_select_shares() -> None:
    options = SyncOptions(only=("*.odt", "photos/"), exclude=("draft*",), max_size_bytes=10)
    files = [
        GroupFile(name="plan.odt", size_bytes=10),
        GroupFile(name="large.odt", size_bytes=11),
        GroupFile(name="draft.odt", size_bytes=1),
        GroupFile(name="film.mkv", size_bytes=1),
        GroupFile(name="photos", size_bytes=1, is_folder=True),
    ]
    plan = Rules(options).plan(files)
    assert plan.coming == ["photos", "plan.odt"]
    assert [(name, held.code) for name, held in plan.skipped.items()] == [
        ("draft.odt", "excluded"),
        ("film.mkv", "not-included"),
        ("large.odt", "too-large"),
    ]
    assert all(skipped.is_intentional for skipped in plan.skipped.values())


def test_deliberate_skips_are_distinguished_from_failures() -> None:
    files = [
        GroupFile(name="deleted", size_bytes=1, was_here=True),
        GroupFile(
            name="earlier",
            size_bytes=1,
            was_shared_before=True,
            obstacle=HoldReason(Kind.WAITING, "no-peers", "no peer"),
        ),
        GroupFile(name="watched", size_bytes=1, local=Local.WATCHED),
        GroupFile(name="waiting", size_bytes=1, obstacle=HoldReason(Kind.WAITING, "no-peers", "no peer")),
    ]
    plan = Rules(SyncOptions()).plan(files)
    assert not plan.coming
    assert {name: held.kind for name, held in plan.skipped.items()} == {
        "deleted": Kind.DELETED,
        "earlier": Kind.UNWANTED,
        "waiting": Kind.WAITING,
        "watched": Kind.FAILED,
    }
