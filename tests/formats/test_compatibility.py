"""Checks that the current formats only add to those of each release, whose golden files are never regenerated."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from golden_files import GOLDEN_DIRECTORY, RELEASED_DIRECTORIES

# Names that have changed in the source, but are not part of any format: classes, and the fields of arrays. Each key
# is a text in the files of a release, and the value replaces it before the comparison.
RENAMED: dict[str, str] = {
    "links._Saved": "SavedLinks",
    # `Withdrawal` is a subclass of `Done`.
    "client.rm result: Done": "client.rm result: Withdrawal",
    "client.purge result: Done": "client.purge result: Withdrawal",
    # Only the devices and daemons of release 1.0 omitted their version.
    "version: str(max_length=64) = '1.0'": "version: str(max_length=64) = ''",
    "version: str = '1.0'": "version: str = ''",
}
# Records that have lost fields, each with the record that reads those fields from stored data.
MIGRATED: dict[str, str] = {
    "WorkingCopy (map)": "migrations._StoredCopy (map)",
    "HeldChange (array)": "migrations._StoredChange (array)",
}
# Content is identified by hashes, so these samples may not even grow.
IMMUTABLE = (
    "chunk_boundaries.txt",
    "manifest.txt",
    "manifest_folder.txt",
    "page_boundaries.txt",
    "piece_sizes.txt",
)

releases = pytest.mark.parametrize("release", RELEASED_DIRECTORIES, ids=lambda directory: directory.name)


def parse(description: str) -> tuple[list[str], dict[str, list[str]]]:
    """Split the output of `describe_types` into its labelled types, and the fields of each record by its heading."""
    labels, *blocks = description.strip().split("\n\n")
    records = {}
    for block in blocks:
        heading, *fields = block.splitlines()
        # A record may begin to accept unknown fields, because that rejects no old data.
        records[heading.replace(", no unknown fields", "")] = [field.strip() for field in fields]
    return labels.splitlines(), records


def extends(new: str, old: str) -> bool:
    """Return whether a line `NAME: TYPE [= DEFAULT]` accepts all values of an old one, and keeps its default."""
    (new_name, _, new_rest), (old_name, _, old_rest) = new.partition(": "), old.partition(": ")
    (new_type, _, new_default), (old_type, _, old_default) = (
        new_rest.partition(" = "),
        old_rest.partition(" = "),
    )
    has_all_choices = set(old_type.split(" | ")) <= set(new_type.split(" | "))
    # A default that is a record shows all of its fields, including those that were appended.
    is_longer_record = old_default.endswith(")") and new_default.startswith(f"{old_default[:-1]}, ")
    keeps_default = old_default in ("", new_default) or is_longer_record
    return new_name == old_name and has_all_choices and keeps_default


def incompatible_changes(old_description: str, new_description: str) -> Iterator[str]:
    (old_labels, old_records), (new_labels, new_records) = parse(old_description), parse(new_description)
    for label in old_labels:
        if not any(extends(line, label) for line in new_labels):
            yield f"changed or removed: {label}"
    for heading, old_fields in old_records.items():
        if (new_fields := new_records.get(heading)) is None:
            yield f"changed or removed: {heading}"
            continue
        for position, field in enumerate(old_fields):
            readers = new_fields, new_records.get(MIGRATED.get(heading, ""), [])
            is_array = "(array" in heading
            candidates = [
                one for fields in readers for one in (fields[position : position + 1] if is_array else fields)
            ]
            if not any(extends(candidate, field) for candidate in candidates):
                yield f"changed, moved or removed in {heading}: {field}"
        old_names = {field.partition(": ")[0] for field in old_fields}
        for field in new_fields:
            if field.partition(": ")[0] not in old_names and " = " not in field and "(enum)" not in heading:
                yield f"added to {heading} without a default: {field}"


@releases
def test_the_types_only_add_to_those_of_a_release(release: Path) -> None:
    problems = []
    for file in sorted(release.glob("*_types.txt")):
        released = file.read_text(encoding="utf-8")
        for old_text, new_text in RENAMED.items():
            released = released.replace(old_text, new_text)
        current = (GOLDEN_DIRECTORY / file.name).read_text(encoding="utf-8")
        problems += [f"{file.name}: {problem}" for problem in incompatible_changes(released, current)]
    assert problems == []


@releases
def test_a_home_keeps_the_names_of_a_release(release: Path) -> None:
    released, current = (
        (directory / "home_names.txt").read_text() for directory in (release, GOLDEN_DIRECTORY)
    )
    assert set(released.splitlines()) <= set(current.splitlines())


@releases
@pytest.mark.parametrize("name", IMMUTABLE)
def test_content_is_identified_as_in_a_release(release: Path, name: str) -> None:
    assert (GOLDEN_DIRECTORY / name).read_bytes() == (release / name).read_bytes()


RECORD = "row: Row\n\nRow (array)\n    size: int\n    time: int = 0\n    kind: 'a' | 'b' = 'a'\n"


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("'b' = 'a'\n", "'b' = 'a'\n    more: str = ''\n", True),
        ("'a' | 'b'", "'a' | 'b' | 'c'", True),
        ("'b' = 'a'\n", "'b' = 'a'\n    more: str\n", False),
        ("    time:", "    more: str = ''\n    time:", False),
        ("'a' | 'b'", "'a'", False),
        ("time: int = 0", "time: int = 1", False),
        ("size: int", "size: str", False),
        ("size:", "length:", False),
        ("(array)", "(map)", False),
        ("row: Row", "rows: Row", False),
    ],
)
def test_the_comparison_tells_additions_from_other_changes(old: str, new: str, is_compatible: bool) -> None:
    assert (not any(incompatible_changes(RECORD, RECORD.replace(old, new)))) == is_compatible
