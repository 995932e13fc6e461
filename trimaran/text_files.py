"""Decode the text files that users write, such as settings, keys, invites, certificates and ignore files."""

from pathlib import Path
from typing import Final

from trimaran.system.files import open_for_reading
from trimaran.system.forks import fork_lock

# What editors and shells write. A wider guess could make two devices read the same rule differently.
_ENCODINGS: Final = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252")


class NotTextError(ValueError):
    """The bytes are in none of the supported encodings. The message never quotes them, as they may be a secret."""


def read_text_file(path: Path) -> str:
    """Raises `OSError` and `NotTextError`."""
    return decode_text(_read_bytes(path))


def read_utf8_file(path: Path) -> str:
    """Read a file that Trimaran writes, and to which an editor may have added a byte order mark.

    Raises `OSError` and `NotTextError`.
    """
    try:
        return _read_bytes(path).decode().removeprefix("\ufeff")
    except UnicodeDecodeError:
        raise NotTextError("its encoding is not UTF-8") from None


def _read_bytes(path: Path) -> bytes:
    # On Windows, a plain `open` fails while another program replaces the file.
    with open(path, "rb", opener=lambda *_: open_for_reading(path)) as file:
        return file.read()


def decode_text(data: bytes) -> str:
    """Decode UTF-8, UTF-16 or Windows-1252, without a leading byte order mark. Raises `NotTextError`."""
    # Without the line breaks, chardet takes the last byte of "café" in Windows-1252 for truncated UTF-8.
    # Four of them are whole code units of any width.
    sample = data + b"\n" * 4
    # Both of the next lines import modules, for which a child that is forked meanwhile would wait forever.
    with fork_lock:
        import chardet  # noqa: PLC0415 - Slow to import, and many commands read no file.

        encoding = chardet.detect(sample, include_encodings=_ENCODINGS, max_bytes=len(sample))["encoding"]
    try:
        # chardet names no encoding for text that starts like a binary format, such as "%PDF-".
        return data.decode(encoding or "utf-8")
    except UnicodeDecodeError:
        raise NotTextError("it is not text in UTF-8, UTF-16 or Windows-1252") from None
