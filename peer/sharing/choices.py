"""What the user chose for a share. A new version keeps it, so that nothing excluded is published by an oversight.

`publisher.py` saves the choices under the share's name and under its path. They are not only in the share's record,
because a download of another version takes the place of that.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from peer.home.state_db import ShareRecord, StateDatabase


class Choices(Struct, frozen=True, kw_only=True):
    """Saved in the home: fields keep their names, and new ones need a default."""

    name: str
    path: str
    group_id: int
    exclude: tuple[str, ...] = ()
    takes_secrets: bool = False
    watch: bool = False
    algorithm: str | None = None  # None: that of the peer's settings


class SavedChoices:
    """The choices for the shares of a group. `records` are its shares in the catalog. All methods block."""

    def __init__(self, database: StateDatabase, group: str, records: Sequence[ShareRecord]) -> None:
        self._database = database
        self._prefix = f"choices/{group}/"
        self._records = records

    def earlier(self, path: str, name: str | None, own_name: str, group_id: int, *, replace: bool) -> Choices:
        """Return the choices with which a new version begins. `name` is the one that the user gave, if any."""
        by_path = self._load(path)
        if name is None:
            by_own_name = self._load(own_name)
            has_own_name = by_own_name is not None and by_own_name.path == path
            name = by_path.name if replace and by_path is not None and not has_own_name else own_name
        by_name = self._load(name)
        if by_name is not None and (by_name.path, by_name.group_id) == (path, group_id):
            return by_name
        # Exclusions always stay. The permission to share secrets was given for one folder and one group.
        return Choices(
            name=name,
            path=path,
            group_id=group_id,
            exclude=joined(by_name.exclude if by_name else (), by_path.exclude if by_path else ()),
            watch=by_name is not None and by_name.watch and by_name.group_id == group_id,
            algorithm=by_name.algorithm if by_name else None,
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
            self.save(msgspec.structs.replace(choices, takes_secrets=False, watch=False, algorithm=None))

    def _load(self, key: str) -> Choices | None:
        if (body := self._database.setting(self._prefix + key)) is not None:
            return msgspec.msgpack.decode(body, type=Choices)
        for record in reversed(self._records):  # earlier builds saved the choices only there
            if record.origin == "share" and key in (record.name, record.path):
                return msgspec.convert(record, Choices, from_attributes=True)
        return None


def changed(
    earlier: Choices,
    exclude: Sequence[str],
    algorithm: str | None,
    *,
    takes_secrets: bool | None,
    watch: bool | None,
) -> tuple[Choices, list[str]]:
    """Apply the options of a command; None changes nothing. Also return what was kept, as options of `share`."""
    kept = [f"--exclude={pattern}" for pattern in earlier.exclude if pattern not in exclude]
    kept += ["--all"] if earlier.takes_secrets and takes_secrets is None else []
    kept += ["--watch"] if earlier.watch and watch is None else []
    kept += [f"--algorithm={earlier.algorithm}"] if earlier.algorithm and algorithm is None else []
    choices = msgspec.structs.replace(
        earlier,
        exclude=joined(earlier.exclude, exclude),
        takes_secrets=earlier.takes_secrets if takes_secrets is None else takes_secrets,
        watch=earlier.watch if watch is None else watch,
        algorithm=algorithm or earlier.algorithm,
    )
    return choices, kept


def joined(earlier: Sequence[str], later: Sequence[str]) -> tuple[str, ...]:
    """Return both lists of patterns as one. The later ones come last, because the last match decides."""
    return (*(pattern for pattern in earlier if pattern not in later), *later)
