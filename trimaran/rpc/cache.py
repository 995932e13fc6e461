"""The methods of the version cache. Only a download needs the daemon. Docstrings appear in the API reference."""

from __future__ import annotations

import builtins
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from trimaran import reports as r
from trimaran.errors import TrimaranError, UnavailableError, UnfinishedError
from trimaran.home import home_for_group, nested_homes
from trimaran.rpc.method import RpcNamespace, RpcTransport, rpc
from trimaran.values import parse_shared_name, split_version, strip_scheme
from trimaran.version_cache import FILES, VersionCache


class Cache(RpcNamespace):
    """The versions that `cached_path` has downloaded. The setting `cache_size` is their budget."""

    def __init__(self, caller: RpcTransport, home: Path) -> None:
        super().__init__(caller)
        self._home = home

    def clear(self, *, in_use: bool = False) -> builtins.list[r.CachedVersion]:
        """Remove the versions that were not used in the last day, or with `in_use` all of them, and return them."""
        with _disk_errors():
            return [version.report() for cache in self._caches() for version in cache.clear(in_use=in_use)]

    def list(self) -> builtins.list[r.CachedVersion]:
        """List the cached versions."""
        with _disk_errors():
            return [version.report() for cache in self._caches() for version in cache.versions()]

    def _caches(self) -> Iterator[VersionCache]:
        return map(VersionCache, (self._home, *nested_homes(self._home)))

    @rpc()
    def _fetch(self, group: str, name: str, number: int | None, on_progress: r.OnProgress | None) -> str:
        """Download a version unless it is cached, and return its directory. None is the current version.

        Raises `UnavailableError` if no tracker confirms which version is current, even if one was downloaded.
        """


def find_or_fetch(
    home: Path, shared: str, connect: Callable[[], Cache], on_progress: r.OnProgress | None
) -> Path:
    """Implement `cached_path`. `connect` may need a tracker, so it is called only if the disk cannot answer."""
    group, typed_name = parse_shared_name(strip_scheme(shared))
    name, number = split_version(typed_name)
    cache = VersionCache(home_for_group(home, group))
    with _disk_errors():
        if number is not None and (cached := cache.find(group, name, number)):
            return cached.directory / FILES
    try:
        return Path(connect()._fetch(group, name, number, on_progress))
    except (UnavailableError, UnfinishedError) as error:
        with _disk_errors():
            if (cached := cache.find(group, name, number)) is None:
                raise
        # An unfinished download lists every peer that it has tried, which is too much for a warning.
        reason = "No device sends the current one." if isinstance(error, UnfinishedError) else error.message
        message = f"Using the cached {group}/{name}@{cached.record.version}, which may be outdated. {reason}"
        warnings.warn(message, stacklevel=3)
        return cached.directory / FILES


@contextmanager
def _disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise TrimaranError(
            f"The cache cannot be used: {error}.", code="disk-trouble", hint="Check its owner and its disk."
        ) from error
