"""The options of `share` that later versions inherit, so that an excluded file is not published by an oversight.

They are saved under both the share's name and its path, so they outlive every version and working copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from peer.home.records import ShareRequest, WorkingCopy
from peer.home.state_db import StateDatabase


class Choices(Struct, frozen=True, kw_only=True):
    """The saved options of one share. They are stored by field name, so a new field needs a default."""

    name: str
    path: str
    group_id: int
    exclude: tuple[str, ...] = ()
    allow_secrets: tuple[str, ...] = ()
    dereference: bool = False


class SavedChoices:
    """The choices for the shares of a group. All methods block, and those that write raise `OSError`."""

    def __init__(self, database: StateDatabase, group: str) -> None:
        self._database = database
        self._prefix = f"choices/{group}/"

    def of(self, copy: WorkingCopy) -> Choices:
        """Return the choices that the next version of a working copy inherits."""
        return self._inherited(copy.path, copy.name, copy.group.id)

    def rename(self, name: str, new_name: str) -> None:
        if (choices := self._load(name)) is not None:
            self.save(msgspec.structs.replace(choices, name=new_name))
            self._database.write("DELETE FROM settings WHERE name=?", (self._prefix + name,))

    def _inherited(self, path: str, name: str, group_id: int) -> Choices:
        by_path = self._load(path)
        by_name = self._load(name)
        for own in (by_name, by_path):
            if own is not None and (own.name, own.path, own.group_id) == (name, path, group_id):
                return own
        # Exclusions always carry over. Permission to share secrets or to follow links is for one path and one group.
        return Choices(
            name=name,
            path=path,
            group_id=group_id,
            exclude=_joined(by_name.exclude if by_name else (), by_path.exclude if by_path else ()),
        )

    def save(self, choices: Choices) -> None:
        plain = Choices(name=Path(choices.path).name, path=choices.path, group_id=choices.group_id)
        for key in (choices.name, choices.path):  # They cannot collide, because only a path has a slash.
            if choices != plain or self._load(key) not in (None, plain):
                self._database.put_setting(self._prefix + key, msgspec.msgpack.encode(choices))

    def drop_permissions(self, name: str) -> None:
        """Keep only the exclusions, as after `unshare`."""
        if (choices := self._load(name)) is not None:
            self.save(msgspec.structs.replace(choices, allow_secrets=(), dereference=False))

    def _load(self, key: str) -> Choices | None:
        if (body := self._database.setting(self._prefix + key)) is not None:
            return msgspec.msgpack.decode(body, type=Choices)
        return None


def with_options(earlier: Choices, given: ShareRequest) -> tuple[Choices, list[str]]:
    """Apply the options of a command. Also return the inherited choices, formatted as options of `share`."""
    kept = [f"--exclude={pattern}" for pattern in earlier.exclude if pattern not in given.exclude]
    kept += [
        f"--allow-secret={pattern}" for pattern in earlier.allow_secrets if pattern not in given.allow_secrets
    ]
    kept += ["--dereference"] if earlier.dereference and given.dereference is None else []
    choices = msgspec.structs.replace(
        earlier,
        exclude=_joined(earlier.exclude, given.exclude),
        allow_secrets=_joined(earlier.allow_secrets, given.allow_secrets),
        dereference=earlier.dereference if given.dereference is None else given.dereference,
    )
    return choices, kept


def _joined(earlier: Sequence[str], later: Sequence[str]) -> tuple[str, ...]:
    """Return both lists of patterns as one. The later ones come last, because the last match decides."""
    return (*(pattern for pattern in earlier if pattern not in later), *later)
