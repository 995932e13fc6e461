"""What the user chose for a share. A new version keeps it, so that nothing excluded is published by an oversight.

`publisher.py` saves the choices under the share's name and under its path. So they outlive every version and copy.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from peer.home.records import Copy
from peer.home.state_db import StateDatabase


class Choices(Struct, frozen=True, kw_only=True):
    """Saved in the home: fields keep their names, and new ones need a default."""

    name: str
    path: str
    group_id: int
    exclude: tuple[str, ...] = ()
    allow_secrets: tuple[str, ...] = ()
    dereference: bool = False


class Given(Struct, frozen=True, kw_only=True):
    """The options of one command. None changes nothing."""

    exclude: Sequence[str] = ()
    allow_secrets: Sequence[str] = ()
    dereference: bool | None = None
    watch: bool | None = None  # belongs to the copy


class SavedChoices:
    """The choices for the shares of a group. All methods block."""

    def __init__(self, database: StateDatabase, group: str) -> None:
        self._database = database
        self._prefix = f"choices/{group}/"

    def of(self, copy: Copy) -> Choices:
        return self.earlier(copy.path, copy.name, copy.group.id)

    def rename(self, name: str, new_name: str) -> None:
        """Raises OSError."""
        if (choices := self._load(name)) is not None:
            self.save(msgspec.structs.replace(choices, name=new_name))
            self._database.write("DELETE FROM settings WHERE name=?", (self._prefix + name,))

    def earlier(self, path: str, name: str, group_id: int) -> Choices:
        """Return the choices with which a new version begins."""
        by_path = self._load(path)
        by_name = self._load(name)
        for own in (by_name, by_path):
            if own is not None and (own.name, own.path, own.group_id) == (name, path, group_id):
                return own
        # Exclusions always stay. The permissions to share secrets and to follow links were given for one folder and one group.
        return Choices(
            name=name,
            path=path,
            group_id=group_id,
            exclude=joined(by_name.exclude if by_name else (), by_path.exclude if by_path else ()),
        )

    def save(self, choices: Choices) -> None:
        """Raises OSError."""
        plain = Choices(name=Path(choices.path).name, path=choices.path, group_id=choices.group_id)
        for key in (choices.name, choices.path):  # a path has a slash, and a name has none
            if choices != plain or self._load(key) not in (None, plain):
                self._database.put_setting(self._prefix + key, msgspec.msgpack.encode(choices))

    def end(self, name: str) -> None:
        """After `unshare`, only the exclusions stay. Raises OSError."""
        if (choices := self._load(name)) is not None:
            self.save(msgspec.structs.replace(choices, allow_secrets=(), dereference=False))

    def _load(self, key: str) -> Choices | None:
        if (body := self._database.setting(self._prefix + key)) is not None:
            return msgspec.msgpack.decode(body, type=Choices)
        return None


def changed(earlier: Choices, given: Given) -> tuple[Choices, list[str]]:
    """Apply the options of a command. Also return what was kept, as options of `share`."""
    kept = [f"--exclude={pattern}" for pattern in earlier.exclude if pattern not in given.exclude]
    kept += [
        f"--allow-secret={pattern}" for pattern in earlier.allow_secrets if pattern not in given.allow_secrets
    ]
    kept += ["--dereference"] if earlier.dereference and given.dereference is None else []
    choices = msgspec.structs.replace(
        earlier,
        exclude=joined(earlier.exclude, given.exclude),
        allow_secrets=joined(earlier.allow_secrets, given.allow_secrets),
        dereference=earlier.dereference if given.dereference is None else given.dereference,
    )
    return choices, kept


def joined(earlier: Sequence[str], later: Sequence[str]) -> tuple[str, ...]:
    """Return both lists of patterns as one. The later ones come last, because the last match decides."""
    return (*(pattern for pattern in earlier if pattern not in later), *later)
