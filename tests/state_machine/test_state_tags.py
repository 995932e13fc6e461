"""Tags: the compare-and-set, who may change them, what they protect, and the names that they reserve."""

from __future__ import annotations

import pytest
from state_worlds import copy_of
from test_state_access_keys import access_key, key_user_of
from test_state_history import head, numbers, version
from test_state_permissions import World
from test_state_replicas import Fleet

from state_machine import commands as c
from state_machine import limits, queries
from state_machine.cluster_version import CLUSTER_VERSION_MAX
from state_machine.errors import Error
from state_machine.recovery import begin_new_cluster
from state_machine.rules.content.history import intermediate_versions


@pytest.fixture
def world() -> World:
    """`mem` owns `f`, which has three versions."""
    world = World()
    world.ok(c.RaiseClusterVersion(CLUSTER_VERSION_MAX))
    world.ok(version())
    world.ok(version())
    return world


def tag(name: str, number: int, expected: int = 0, user: str = "mem") -> c.SetTag:
    return c.SetTag("g", "f", name, number, expected, user, 9)


def test_a_tag_changes_only_by_compare_and_set_and_each_change_is_logged(world: World) -> None:
    world.ok(tag("stable", 1))
    world.ok(tag("stable", 1))
    for stale in (tag("stable", 2), tag("stable", 2, 3), tag("stable", 0, 2), tag("other", 2, 1)):
        assert world.no(stale).error is Error.TAG_CHANGED
    world.ok(tag("stable", 2, 1))
    world.ok(version())
    assert [listed.tags for listed in queries.list_versions(world.state, "g", "f")] == [
        {},
        {},
        {},
        {"stable": 2},
    ]
    world.ok(tag("stable", 0, 2))
    assert head(world).tags == {}
    logged = [
        (entry.action, entry.parameters["version"]) for entry in queries.group_log(world.state, "g")[-3:]
    ]
    assert logged == [("set_tag", 1), ("set_tag", 2), ("delete_tag", 2)]


@pytest.mark.parametrize(
    "name", ["", "7", "a/b", "a@b", "-x", "é", "a b", "v1\n", "f" * (limits.TAG_CHARS_MAX + 1)]
)
def test_no_tag_looks_like_a_number_a_hash_or_a_path(world: World, name: str) -> None:
    assert world.no(tag(name, 1)).error is Error.INVALID_TAG


def test_an_editor_changes_only_own_tags_and_has_a_quota(world: World) -> None:
    assert world.no(tag("mine", 1, user="two")).error is Error.CANNOT_TAG_FILE
    world.ok(c.SetFileEditors("g", "f", "all", "mem", 9))
    world.ok(tag("v1", 1))
    for number in (0, 2):
        assert world.no(tag("v1", number, 1, "two")).error is Error.CANNOT_CHANGE_TAG
    for index in range(limits.TAGS_PER_FILE_AND_MEMBER_MAX):
        world.ok(tag(f"t{index}", 1, user="two"))
    assert world.no(tag("more", 1, user="two")).error is Error.TOO_MANY_TAGS
    world.ok(tag("t0", 2, 1, "two"))
    world.ok(tag("t1", 0, 1, "adm"))
    for index in range(limits.TAGS_PER_FILE_MAX - len(head(world).tags)):
        world.ok(tag(f"u{index}", 1))
    assert world.no(tag("more", 1)).error is Error.TOO_MANY_TAGS


def test_withdrawing_a_version_frees_no_tag_of_another_member(world: World) -> None:
    world.ok(c.SetFileEditors("g", "f", "all", "mem", 9))
    for _ in range(2):
        world.ok(version("two"))
    world.ok(tag("stable", 4))
    world.ok(c.RemoveVersion("g", "f", 4, "two", 9, 99))
    assert head(world).tags == {}
    assert queries.group_log(world.state, "g")[-2].action == "delete_tag"
    assert world.no(tag("stable", 5, user="two")).error is Error.CANNOT_CHANGE_TAG
    assert world.no(version("two", name="f@future")).error is Error.NAME_IS_REFERENCE
    world.ok(c.RenameFile("g", "f", "h", "mem", 9))
    world.ok(c.SetTag("g", "h", "stable", 3, 0, "mem", 9))


def test_tagged_versions_are_never_pruned_and_never_fill_the_history(world: World) -> None:
    tagged = []
    for index in range(limits.HISTORY_PER_FILE_AND_MEMBER_MAX + 10):
        tagged.append(world.ok(version(is_automatic=index % 2 == 0))["file"]["version"])
        world.ok(tag(f"v{index}", tagged[-1]))
    for day in range(250):
        world.ok(version(at_ms=day * limits.DAY_MS, is_automatic=day % 10 == 0))
    assert set(tagged) < set(numbers(world))
    assert 1 not in numbers(world)
    assert not set(intermediate_versions(world.state.history("g", "f"))) & set(tagged)


def test_a_message_for_an_automatic_version_makes_one_that_stays(world: World) -> None:
    manifest = world.ok(version(is_automatic=True))["file"]["manifest_id"]
    for _ in range(2):
        assert world.ok(version(manifest=manifest, message="Submitted"))["file"]["version"] == 5
    for _ in range(30):
        world.ok(version(is_automatic=True))
    assert world.state.version("g", "f", 5).message == "Submitted"


def test_tags_follow_renumbered_versions_and_end_with_a_withdrawal(world: World) -> None:
    world.ok(tag("old", 1))
    world.ok(tag("new", 2))
    world.ok(version(name="h"))
    world.ok(c.RemoveFile("g", "h", "mem", 9, 99))
    world.ok(c.RenameFile("g", "f", "h", "mem", 9))
    assert head(world, "h").tags == {"old": 2, "new": 3}
    world.ok(c.RemoveVersion("g", "h", 2, "mem", 9, 99))
    file_id = head(world, "h").file_id
    for command in (
        c.RemoveFile("g", "h", "mem", 9, 99),
        version(name="h"),
        c.RemoveFile("g", "h", "mem", 9, 99),
    ):
        world.ok(command)
    world.ok(c.RestoreFile("g", "h", file_id, "adm", 9))
    assert (numbers(world, "h"), head(world, "h").tags) == ([6, 7], {"new": 6})


def test_no_name_captures_a_tag_or_a_hash_and_no_tag_captures_a_name(world: World) -> None:
    world.ok(tag("stable", 1))
    world.ok(version("two", name="decoy"))
    world.ok(version("two", name="logo@2x.png"))
    world.ok(version(name="h@stable"))
    world.ok(version(name="f@2x"))
    for command in (
        version(name="f@stable"),
        version(name="logo"),
        version("two", name="f@future"),
        version("two", name=f"gone@{'a' * 64}"),
        c.RenameFile("g", "decoy", "f@future", "two", 9),
        c.RenameFile("g", "f", "h", "mem", 9),
        tag("2x", 1),
    ):
        assert world.no(command).error is Error.NAME_IS_REFERENCE
    world.ok(version("two", name="logo"))


def test_a_key_tags_only_what_another_device_keeps() -> None:
    fleet = Fleet()
    key = key_user_of(fleet.ok(access_key("g", "ci", "a" * 64, True, 0, "own", 9)))
    assert fleet.no(tag("v1", 1, user=key)).error is Error.TAG_NEEDS_REPLICA
    fleet.keep("own")
    fleet.ok(tag("v1", 1, user=key))
    fleet.replace("b" * 64)
    fleet.ok(tag("v2", 2))
    fleet.ok(tag("v1", 2, 1, key))


def test_after_a_restore_a_tag_is_in_doubt_until_it_is_set_again(world: World) -> None:
    world.ok(tag("stable", 1))
    world.machine = copy_of(world.machine)
    begin_new_cluster(world.state, "n1", now_ms=9, tokens_end_ms=99)
    assert head(world).restored_tags == ["stable"]
    world.ok(tag("stable", 1))
    assert (head(world).tags, head(world).restored_tags) == ({"stable": 1}, [])
