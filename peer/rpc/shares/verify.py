"""The RPC handler that compares this device's copies of a share with their versions."""

from __future__ import annotations

from peer.rpc.host import Host, handles
from peer.rpc.shares.references import resolve_reference
from peer.session.engine import Engine
from peer.storage.threads import OnRead
from peer.sync.scan.comparison import ALL_PATHS
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import (
    IntegrityError,
    NotFoundError,
)
from trimaran.formatting import format_count
from trimaran.hints import command_line
from trimaran.values import parse_shared_name
from trimaran.version_cache import damaged_files


@handles(Client.verify)
async def verify(host: Host, shared: str) -> r.Transfer:
    engine = await host.engine()
    group, typed_name = parse_shared_name(shared)
    name, number = await resolve_reference(host, group, typed_name)
    if number is not None:  # Only the cache keeps versions apart.
        if (cached := await _verify_cached(engine, group, name, number)) is None:
            raise _nothing_to_verify(shared)
        return cached
    is_replicated = await engine.replicas.verify(group, name)
    rows = []
    for live in [live for live in engine.sync.copies.by_name(group, name) if live.is_saved]:
        # A download that is restarted hashes its staged files.
        async with engine.sync.copies.suspended(live, cancels=live.download is not None):
            await engine.sync.scanner.scan(live, suspect=ALL_PATHS)
            rows.append(engine.sync.transfers.transfer_row(live))
    cached = await _verify_cached(engine, group, name, None)
    if not rows and cached:
        return cached
    if not rows and is_replicated:
        head = await engine.downloads.find_version(group, name)
        return r.Transfer(
            group=group,
            name=name,
            state=r.State.COMPLETE,
            done_bytes=head.size_bytes,
            size_bytes=head.size_bytes,
            manifest_id=head.manifest_id,
            version=head.version,
        )
    if not rows:
        raise _nothing_to_verify(shared)
    row = next((row for row in rows if row.state in (r.State.CHANGED, r.State.MISSING)), rows[-1])
    if row.state in (r.State.CHANGED, r.State.MISSING, r.State.FAILED):
        raise IntegrityError(
            f"{shared} has changed on this device: {row.reason or row.state.value}.",
            code="integrity",
            hint="If the change is intended, share it again. Otherwise, repair it by downloading it with --replace.",
        )
    return row


def _nothing_to_verify(shared: str) -> NotFoundError:
    return NotFoundError(
        f"This device has no copy of {shared}.",
        code="not-downloading",
        hint=f"To see what it has, run `{command_line('transfer list')}` and `{command_line('cache list')}`.",
    )


async def _verify_cached(engine: Engine, group: str, name: str, number: int | None) -> r.Transfer | None:
    """Hash one or all of a share's cached versions, and describe the newest, with the size of all. Raises `IntegrityError`."""
    versions = await engine.cached_versions.find(group, name)
    versions = [version for version in versions if number in (None, version.record.version)]
    if not versions:
        return None

    def verify_files(on_read: OnRead) -> int:
        # Versions with the same content have a common directory, of which each may list another part.
        files = {
            version.files_root / file.path: file for version in versions for file in version.record.files()
        }
        damaged = damaged_files(files, on_read)
        for version in versions:
            own = [path for path in damaged if version.files_root in path.parents]
            if own and version.files_root.exists():  # It may have been evicted meanwhile.
                repair = command_line("cache path", f"{group}/{name}@{version.record.version}")
                raise IntegrityError(
                    f"The cache has {format_count(len(damaged), 'damaged file')} of {group}/{name}, such as {own[0]}.",
                    code="integrity",
                    hint=f"If the cache is writable, the next request for a version repairs it: {repair}",
                )
        return sum(file.size_bytes for file in files.values())

    size_bytes = await engine.file_threads.run(verify_files, author=None)
    newest = max(versions, key=lambda version: version.record.version)
    return r.Transfer(
        group=group,
        name=name,
        state=r.State.COMPLETE,
        done_bytes=size_bytes,
        size_bytes=size_bytes,
        manifest_id=newest.record.manifest_id,
        path=newest.files_root.as_posix(),
        version=newest.record.version,
    )
