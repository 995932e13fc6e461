"""The rules for a followed group, in a small world of people who edit, delete and share."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from peer.follow.rules import DISK_FULL, NO_ROOM, GroupFile, Local, Rules
from peer.settings import FollowOptions

NAMES = st.sampled_from(["a", "b", "c"])


class FollowedFolder(RuleBasedStateMachine):
    """The group has versions, which are numbers. The folder has versions, and texts that the user wrote."""

    def __init__(self) -> None:
        super().__init__()
        self.group: dict[str, int] = {}
        self.folder: dict[str, int | str] = {}
        self.arrived: dict[str, int] = {}  # the last version that the follower put into the folder
        self.written: dict[str, str] = {}  # what the user wrote, and has neither replaced nor deleted
        self.deleted: set[str] = set()  # by the user
        self.texts = 0

    @rule(name=NAMES)
    def somebody_shares_a_version(self, name: str) -> None:
        self.group[name] = self.group.get(name, 0) + 1

    @rule(name=NAMES)
    def the_user_writes(self, name: str) -> None:
        self.texts += 1
        self.folder[name] = self.written[name] = f"text {self.texts}"
        self.deleted.discard(name)

    @rule(name=NAMES)
    def the_user_deletes(self, name: str) -> None:
        if self.folder.pop(name, None) is not None:
            self.written.pop(name, None)
            self.deleted.add(name)

    def _local(self, name: str) -> Local:
        if name not in self.folder:
            return Local.NOTHING
        if name not in self.arrived:
            return Local.OTHER
        if self.arrived[name] == self.group[name]:
            return Local.CURRENT
        return Local.EARLIER if self.folder[name] == self.arrived[name] else Local.CHANGED

    @rule(count=st.integers(1, 3))
    def files_arrive(self, count: int) -> None:
        """As `follower.py` does it: other files in the folder are not replaced by any download."""
        files = [
            GroupFile(name=name, size_bytes=1, local=self._local(name), was_here=name in self.arrived)
            for name in self.group
        ]
        for name in Rules(FollowOptions()).plan(files, free_bytes=9, old_versions_bytes=0).coming[:count]:
            if self._local(name) is not Local.OTHER:
                if name not in self.arrived:  # the user had deleted a file of their own
                    self.deleted.discard(name)
                self.folder[name] = self.arrived[name] = self.group[name]

    @rule()
    def all_files_arrive(self) -> None:
        self.files_arrive(3)
        for name, version in self.group.items():
            if name not in self.written and name not in self.deleted:
                assert self.folder[name] == version

    @invariant()
    def what_the_user_did_stays(self) -> None:
        assert {name: self.folder.get(name) for name in self.written} == self.written
        assert not any(name in self.folder for name in self.deleted if name in self.arrived)


FollowedFolder.TestCase.settings = settings(max_examples=40, stateful_step_count=30)
TestFollowedFolder = FollowedFolder.TestCase

SIZES = st.integers(0, 20)
FILES = st.lists(
    st.builds(
        GroupFile,
        name=st.text("abc", min_size=1, max_size=3),
        size_bytes=SIZES,
        local=st.sampled_from([Local.NOTHING, Local.CURRENT, Local.EARLIER]),
        local_bytes=SIZES,
        is_downloading=st.booleans(),
    ),
    unique_by=lambda file: file.name,
)


@given(FILES, SIZES, SIZES, SIZES)
def test_as_many_files_arrive_as_fit_the_smallest_first(
    files: list[GroupFile], free_bytes: int, room_bytes: int, old_versions_bytes: int
) -> None:
    rules = Rules(FollowOptions(room_bytes=room_bytes))
    plan = rules.plan(files, free_bytes=free_bytes, old_versions_bytes=old_versions_bytes)
    by_name = {file.name: file for file in files}
    coming = [by_name[name] for name in plan.coming]
    assert coming == sorted(coming, key=lambda file: (not file.is_downloading, file.size_bytes, file.name))
    new_bytes = sum(file.size_bytes for file in coming if not file.is_downloading)
    used_bytes = (
        old_versions_bytes + sum(file.local_bytes for file in files) + sum(file.size_bytes for file in coming)
    )
    assert new_bytes <= free_bytes or not new_bytes
    assert not room_bytes or not coming or used_bytes <= room_bytes
    for held_back in plan.held_back:
        size_bytes = by_name[held_back.name].size_bytes
        if held_back.why == NO_ROOM:
            assert used_bytes + size_bytes > room_bytes
        else:
            assert (held_back.why, new_bytes + size_bytes > free_bytes) == (DISK_FULL, True)
    assert plan.here + len(coming) + len(plan.held_back) == len(files)


def test_patterns_and_sizes_decide_by_the_name() -> None:
    options = FollowOptions(only=("*.odt", "photos/"), exclude=("draft*",), max_size_bytes=10)
    files = [
        GroupFile(name="plan.odt", size_bytes=10),
        GroupFile(name="large.odt", size_bytes=11),
        GroupFile(name="draft.odt", size_bytes=1),
        GroupFile(name="film.mkv", size_bytes=1),
        GroupFile(name="photos", size_bytes=1, is_folder=True),
    ]
    plan = Rules(options).plan(files, free_bytes=100, old_versions_bytes=0)
    assert plan.coming == ["photos", "plan.odt"]
    assert [(each.name, each.why) for each in plan.held_back] == [
        ("draft.odt", "excluded"),
        ("film.mkv", "not among the files to take"),
        ("large.odt", "too large"),
    ]
    assert all(each.is_chosen for each in plan.held_back)


def test_what_the_user_chose_is_told_from_what_stands_in_the_way() -> None:
    files = [
        GroupFile(name="deleted", size_bytes=1, was_here=True),
        GroupFile(name="earlier", size_bytes=1, was_shared_before=True, obstacle="no peer"),
        GroupFile(name="changed", size_bytes=1, local=Local.CHANGED),
        GroupFile(name="waiting", size_bytes=1, obstacle="no peer"),
        GroupFile(name="huge", size_bytes=101),
    ]
    plan = Rules(FollowOptions()).plan(files, free_bytes=100, old_versions_bytes=0)
    assert not plan.coming
    assert [each.name for each in plan.held_back if each.is_chosen] == ["deleted", "earlier"]
