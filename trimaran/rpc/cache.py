"""The methods of the version cache. Only downloading, serving and `last_copies` need the daemon. Docstrings appear in the API reference."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from trimaran import reports as r
from trimaran.errors import TrimaranError
from trimaran.home import nested_homes
from trimaran.rpc.method import Routing, RpcNamespace, RpcTransport, rpc
from trimaran.settings import HomeOptions
from trimaran.version_cache import CACHE_DIRECTORY, VersionCache


class Cache(RpcNamespace):
    """The versions that `cached_path` has downloaded. The settings `cache_dir` and `cache_size` are their place and budget."""

    def __init__(self, caller: RpcTransport, options: Callable[[], HomeOptions]) -> None:
        super().__init__(caller)
        self._options = options

    def clear(self, *, in_use: bool = False) -> builtins.list[r.CachedVersion]:
        """Remove the versions that no program is using or has requested in the last day, and return them. `in_use` removes all."""
        with cache_errors():
            return [version.report() for cache in self._caches() for version in cache.clear(in_use=in_use)]

    @rpc(routing=Routing.EACH_CLUSTER)
    def last_copies(
        self, *, in_use: bool = False, on_progress: r.OnProgress | None = None
    ) -> builtins.list[r.CachedVersion]:
        """List the listed versions that `clear` would remove, and of whose files no device confirms a copy outside its cache and trash."""

    def list(self) -> builtins.list[r.CachedVersion]:
        """List the cached versions."""
        with cache_errors():
            return [version.report() for cache in self._caches() for version in cache.versions()]

    def unfinished_bytes(self) -> int:
        """Return the disk space that unfinished downloads take in the cache."""
        with cache_errors():
            return sum(cache.unfinished_bytes() for cache in self._caches())

    def _caches(self) -> Iterator[VersionCache]:
        options = self._options()
        homes = (options.home_folder, *nested_homes(options.home_folder))
        return map(VersionCache, dict.fromkeys(cache_directory(options, home) for home in homes))

    @rpc()
    def _fetch(
        self,
        group: str,
        name: str,
        number: int | None,
        on_progress: r.OnProgress | None,
        directory: str = "",
        patterns: Sequence[str] = (),
        on_confirmed: Callable[[int], None] | None = None,
    ) -> str:
        """Download the files of a version that match `patterns` unless they are cached, and return their directory.

        Without `number`, `name` is NAME, NAME@TAG or NAME@HASH. `on_confirmed` receives the number once a tracker has
        named it. `directory` is the cache, by default the one in the home. Raises `UnavailableError` if no tracker
        confirms the current or the tagged version, even if one was downloaded.
        """

    @rpc()
    def _serve(self, group: str, directory: str) -> None:
        """Begin to serve the versions in a cache, including those of this group. Raises `DeniedError` if the login has ended."""


def cache_directory(options: HomeOptions, home: Path) -> Path:
    """Return the cache of the options' home, or of one of its nested homes. Raises `UsageError`."""
    return Path(options.entries()["cache_dir"].parse() or home / CACHE_DIRECTORY)


@contextmanager
def cache_errors() -> Iterator[None]:
    """Convert an `OSError` of the cache into a `TrimaranError`."""
    try:
        yield
    except OSError as error:
        hint = "Check its owner and its disk."
        if isinstance(error, PermissionError):
            hint = "Only its owner can change it, and can let all users read it with `chmod -R a+rX`. To use another one, set TRIMARAN_CACHE_DIR."
        raise TrimaranError(f"The cache cannot be used: {error}.", code="disk-trouble", hint=hint) from error
