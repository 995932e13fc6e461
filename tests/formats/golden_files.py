"""Compares output with the golden files, which pin the formats that later releases must be able to read.

A golden file is either a description of types, or a *sample*: a directory of files that the product wrote, stored as
one text archive. Each entry of an archive has a header, `-- PATH (KIND) --`, followed by its content:

    text       the bytes, followed by one more newline
    binary     a hex dump
    zstd       a hex dump of the decompressed bytes, because compressor output depends on the library's version
    sqlite     a SQL dump, for the same reason
    toml       one line for each setting, without the writer's comments and layout
    symlink    the target
    directory  nothing; only empty directories are listed

See "Golden files" in CONTRIBUTING.md.
"""

from __future__ import annotations

import difflib
import json
import os
import re
import sqlite3
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

from peer.compression import decompress
from trimaran.releases import is_outdated

GOLDEN_DIRECTORY = Path(__file__).with_name("golden")
# The golden files of each release. Nothing writes to them, so regeneration cannot hide an incompatible change.
RELEASED_DIRECTORIES = sorted(Path(__file__).with_name("released").iterdir())
# The releases that may still connect. Only their directories have the protocols.
SUPPORTED_DIRECTORIES = [directory for directory in RELEASED_DIRECTORIES if not is_outdated(directory.name)]

_HEADER = re.compile(r"^-- (.+) \((\w+)\) --\n", re.MULTILINE)
_BYTES_PER_LINE = 32
_ZSTD_MAGIC = bytes.fromhex("28b52ffd")
_ZSTD_BLOCK_BYTES_MAX = 128 << 10


def assert_matches_golden(name: str, text: str) -> None:
    """Assert that a golden file contains `text`. With TRIMARAN_GOLDEN=1, write the file first."""
    path = GOLDEN_DIRECTORY / name
    if os.environ.get("TRIMARAN_GOLDEN") == "1":
        path.write_text(text, encoding="utf-8")
    golden = path.read_text(encoding="utf-8")
    if text != golden:
        difference = difflib.unified_diff(
            golden.splitlines(), text.splitlines(), name, "current output", lineterm=""
        )
        raise AssertionError(
            f'The output differs from {name}. If that is deliberate, see "Golden files" in CONTRIBUTING.md.\n'
            + "\n".join(difference)
        )


def archive(directory: Path) -> str:
    """Return the archive of everything below a directory."""
    text = ""
    for name in sorted(path.relative_to(directory).as_posix() for path in directory.rglob("*")):
        path = directory / name
        if path.is_symlink():
            text += f"-- {name} (symlink) --\n{path.readlink()}\n"
        elif path.is_file():
            kind, content = _dump_file(path)
            text += f"-- {name} ({kind}) --\n{content}"
        elif not any(path.iterdir()):
            text += f"-- {name} (directory) --\n"
    return text


def archive_bytes(samples: Mapping[str, bytes]) -> str:
    """Return the archive of named byte strings, such as messages."""
    return "".join("-- {} ({}) --\n{}".format(name, *_dump_bytes(data)) for name, data in samples.items())


def extract(file: Path, directory: Path) -> None:
    """Create the files of a golden archive below a directory."""
    for entry, kind, content in _entries(file):
        path = directory / entry
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if kind == "directory":
            path.mkdir(mode=0o700)
        elif kind == "symlink":
            path.symlink_to(content.removesuffix("\n"))
        elif kind == "sqlite":
            with closing(sqlite3.connect(path)) as database:
                database.executescript(f"BEGIN; {content} COMMIT")
        else:
            path.write_bytes(_parse_bytes(kind, content))


def extract_bytes(file: Path) -> dict[str, bytes]:
    """Return the byte strings of a golden archive by name."""
    return {entry: _parse_bytes(kind, content) for entry, kind, content in _entries(file)}


def _entries(file: Path) -> Iterator[tuple[str, str, str]]:
    """Return the path, kind and content of each entry of a golden archive."""
    _, *parts = _HEADER.split(file.read_text(encoding="utf-8"))
    return zip(parts[0::3], parts[1::3], parts[2::3], strict=True)


def _dump_file(path: Path) -> tuple[str, str]:
    """Return the kind and the content of a file's entry."""
    data = path.read_bytes()
    if data.startswith(b"SQLite format 3\0"):
        return "sqlite", _sql_dump(path)
    if path.suffix == ".toml":
        settings = tomllib.loads(data.decode())
        return "toml", "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    return _dump_bytes(data)


def _dump_bytes(data: bytes) -> tuple[str, str]:
    if data.startswith(_ZSTD_MAGIC):
        return "zstd", _hex_dump(decompress(data, _ZSTD_BLOCK_BYTES_MAX))
    if re.fullmatch(rb"[\n -~]*", data):
        return "text", f"{data.decode()}\n"
    return "binary", _hex_dump(data)


def _parse_bytes(kind: str, content: str) -> bytes:
    if kind in ("text", "toml"):
        return content.removesuffix("\n").encode()
    data = b"".join(bytes.fromhex(line.partition("|")[0]) for line in content.splitlines())
    return _zstd_frame(data) if kind == "zstd" else data


def _hex_dump(data: bytes) -> str:
    text = ""
    for start in range(0, len(data), _BYTES_PER_LINE):
        line = data[start : start + _BYTES_PER_LINE]
        printable = re.sub(rb"[^ -~]", b".", line).decode()
        text += f"{line.hex(' ', -4):71} |{printable}|\n"
    return text


def _zstd_frame(data: bytes) -> bytes:
    """Return a frame with one raw block (RFC 8878), so that readers are tested without the product's compressor."""
    header = b"\x00\x38"  # The frame has no optional fields, and a window of 128 KiB.
    last_raw_block = len(data) << 3 | 1
    return _ZSTD_MAGIC + header + last_raw_block.to_bytes(3, "little") + data


def _sql_dump(path: Path) -> str:
    """Dump a database. The output of `Connection.iterdump` depends on the version of Python."""
    with closing(sqlite3.connect(path)) as database:
        (user_version,) = database.execute("PRAGMA user_version").fetchone()
        statements = [f"PRAGMA user_version={user_version}"]
        schema = database.execute(
            "SELECT type, name, sql FROM sqlite_master WHERE name NOT LIKE 'sqlite%' "
            "ORDER BY tbl_name, type DESC, name"
        )
        for kind, name, sql in schema.fetchall():
            statements.append(" ".join(sql.split()).replace("( ", "("))
            if kind == "table":
                rows = (
                    ", ".join(map(_sql_literal, row)) for row in database.execute(f"SELECT * FROM {name}")
                )
                statements += [f"INSERT INTO {name} VALUES ({row})" for row in sorted(rows)]
    return "".join(f"{statement};\n" for statement in statements)


def _sql_literal(value: object) -> str:
    match value:
        case None:
            return "NULL"
        case bytes():
            return f"X'{value.hex()}'"
        case str():
            return "'" + value.replace("'", "''") + "'"
    return repr(value)
