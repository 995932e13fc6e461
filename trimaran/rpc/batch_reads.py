"""Reads ranges of many files with one call for each share, so that the daemon fetches them together.

This serves the fsspec file system, which supplies the calls and translates their errors.
"""

from __future__ import annotations

import contextvars
import io
import operator
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any, Final

from trimaran.errors import TrimaranError, interrupted_error
from trimaran.rpc.files import ENTRIES_MAX, RESTARTS_MAX, FileRange, RangeHeader

SHARES_AT_ONCE: Final = 16

# `Files._read_ranges`, or a function that first pins the share.
type Call = Callable[[str, list[FileRange], Callable[[RangeHeader], None], Callable[[bytes], None]], None]
# Returns the error to report for a path. The last argument is whether the lookup of the share has failed.
type Translate = Callable[[TrimaranError | OSError, str, bool], Exception]


class RangeRead(ABC):
    """The range [start, end) of GROUP/NAME[/PATH], and its destination. It ends with `finish` or `fail`."""

    def __init__(self, path: str, start: int | None = None, end: int | None = None) -> None:
        self.path = path
        group, name, path_in_share = (*path.split("/", 2), "", "")[:3]
        # An offset may be a NumPy integer.
        start, end = (None if offset is None else operator.index(offset) for offset in (start, end))
        self.share, self.range = f"{group}/{name}", FileRange(path_in_share, start, end)

    @abstractmethod
    def begin(self, size_bytes: int, resources: ExitStack) -> Callable[[bytes], object]:
        """Return the function that gets the bytes. This is called again, to start over, if the daemon has crashed."""

    @abstractmethod
    def finish(self) -> None: ...

    @abstractmethod
    def fail(self, error: Exception) -> None:
        """Handle the error, or raise it to end all reads."""


class MemoryRead(RangeRead):
    """Puts the bytes into `result`, or an error that is one of `kept_errors`."""

    result: bytes | Exception
    kept_errors: tuple[type[Exception], ...] = ()

    def begin(self, size_bytes: int, resources: ExitStack) -> Callable[[bytes], object]:
        self._buffer = io.BytesIO()  # `getvalue` avoids a second copy.
        return self._buffer.write

    def finish(self) -> None:
        self.result = self._buffer.getvalue()

    def fail(self, error: Exception) -> None:
        if not isinstance(error, self.kept_errors):
            raise error
        self.result = error


class FileRead(RangeRead):
    """Copies a file to `target`, or creates a folder there. `progress` is an fsspec callback that counts files."""

    def __init__(self, path: str, target: Path, progress: Any) -> None:
        super().__init__(path)
        self.target, self._progress = target, progress

    def begin(self, size_bytes: int, resources: ExitStack) -> Callable[[bytes], object]:
        self.target.parent.mkdir(parents=True, exist_ok=True)
        file = resources.enter_context(self.target.open("wb"))
        byte_progress = resources.enter_context(self._progress.branched(self.path, self.target.as_posix()))
        byte_progress.set_size(size_bytes)
        return lambda data: byte_progress.relative_update(file.write(data))

    def finish(self) -> None:
        self._progress.relative_update(1)

    def fail(self, error: Exception) -> None:
        if not isinstance(error, IsADirectoryError):
            raise error
        self.target.mkdir(parents=True, exist_ok=True)
        self.finish()


def read_all(reads: Iterable[RangeRead], call: Call, translate: Translate) -> None:
    """Perform the reads of each share in order, and those of different shares in threads."""
    streams: dict[str, _ShareStream] = {}
    for read in reads:
        if read.share not in streams:
            streams[read.share] = _ShareStream(call, translate)
        streams[read.share].pending.append(read)
    if len(streams) <= 1:
        for stream in streams.values():
            stream.run()
        return
    with ThreadPoolExecutor(SHARES_AT_ONCE) as threads:
        try:
            # The context has the deadline of `trimaran.timeout`.
            runs = [threads.submit(contextvars.copy_context().run, stream.run) for stream in streams.values()]
            for run in as_completed(runs):
                run.result()
        finally:
            for stream in streams.values():
                stream.is_cancelled = True


class _DestinationError(Exception):
    """Carries the error of a `RangeRead`, as its argument, past the handlers for the errors of a call."""


class _ShareStream:
    """Performs the `pending` reads, which are all in one share."""

    def __init__(self, call: Call, translate: Translate) -> None:
        self.pending: deque[RangeRead] = deque()
        self.is_cancelled = False  # Any thread may set it.
        self._call, self._translate = call, translate
        self._write: Callable[[bytes], object] | None = None  # Set while the first pending read is arriving.
        self._resources = ExitStack()  # Those of that read.
        self._restarts = 0

    def run(self) -> None:
        while self.pending and not self.is_cancelled:
            with self._resources:
                self._read_some()
            self._write = None

    def _read_some(self) -> None:
        ranges = [read.range for read in islice(self.pending, ENTRIES_MAX)]
        try:
            self._call(
                self.pending[0].share, ranges, self._guard(self._on_header), self._guard(self._on_data)
            )
        except _DestinationError as carrier:
            raise carrier.args[0] from carrier.args[0].__cause__
        except (TrimaranError, OSError) as error:
            self._restarts += 1
            has_crashed = isinstance(error, TrimaranError) and error.code == "peer-ended"
            if has_crashed and self._restarts <= RESTARTS_MAX:
                return
            # An error outside a file concerns the share, and so all of its reads.
            is_of_share = self._write is None
            for _ in range(len(self.pending) if is_of_share else 1):
                self._fail_first(error, is_of_share=is_of_share)
        else:
            self._finish_first()

    def _guard[T](self, callback: Callable[[T], None]) -> Callable[[T], None]:
        def guarded(value: T) -> None:
            if self.is_cancelled:
                raise _DestinationError(interrupted_error())
            try:
                callback(value)
            except Exception as error:
                raise _DestinationError(error) from None

        return guarded

    def _on_header(self, header: RangeHeader) -> None:
        self._finish_first()
        if header.error is None:
            self._write = self.pending[0].begin(header.size_bytes, self._resources)
        else:
            document, exit_code = header.error
            self._fail_first(document.to_error(exit_code), is_of_share=False)

    def _on_data(self, data: bytes) -> None:
        assert self._write is not None, "a header comes first"
        self._write(data)

    def _finish_first(self) -> None:
        """Finish the read that was arriving, if any. Only the next header or the call's result shows its success."""
        if self._write is not None:
            self._resources.close()
            self._write, self._restarts = None, 0
            self.pending.popleft().finish()

    def _fail_first(self, error: TrimaranError | OSError, *, is_of_share: bool) -> None:
        read = self.pending.popleft()
        read.fail(self._translate(error, read.path, is_of_share))
