"""Keeps an update from changing files that the user has not handed over to the group.

A download from the web UI asks before it overwrites local changes or creates unsafe paths.
The consent token is a hash of exactly what was shown to the user. It is checked for every plan, so it covers
neither a later version nor any other file that the user has changed since.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from typing import Final

import msgspec

from cluster.api import types as t
from peer.errors import ConsentError
from peer.home.records import WorkingCopy
from peer.manifest import Manifest
from peer.paths import is_housekeeping, path_in_share
from peer.storage.plan import Plan, Policy
from peer.storage.rows import ContentScope, Row, TrashReason
from peer.storage.unsafe_paths import iter_unsafe_paths
from peer.sync import errors
from peer.sync.planning.next_version import Tree
from peer.sync.receive.job import UpdateJob
from trimaran.formatting import format_count, format_user
from trimaran.system.entries import is_link

NAMED_MAX: Final = 10  # The number of paths of each kind that an error lists.


def _require_consent(
    copy: WorkingCopy, version: t.FileView, given: str, plan: Plan, paths: Iterable[str], *, is_foreign: bool
) -> None:
    """Raise `ConsentError` unless a plan is harmless, or `given` is the token for it.

    `paths` are all paths inside the share that the working copy has or gets. `is_foreign` means that the
    target is the user's own, and merely has the share's name.
    """
    own = sorted(
        path_in_share(step.path) or step.path
        for step in (*plan.drops, *plan.puts)
        if step.reason is TrashReason.CHANGED
    )
    # Existing unsafe paths count too, because they can link to the changed files or load them.
    unsafe_paths = list(iter_unsafe_paths(copy.top, paths)) if plan.puts else []
    asked = (copy.path, version.manifest_id, own, unsafe_paths, is_foreign)
    consent = hashlib.sha256(msgspec.msgpack.encode(asked)).hexdigest()
    if not (own or unsafe_paths or is_foreign) or given == consent:
        return
    author = version.shared_by
    effects = [f"replace {format_count(len(own), 'file')} of yours"] if own else []
    effects += ["add files to one of your folders"] if is_foreign and not own else []
    effects += ["create unsafe paths, which can make other programs run code"] if unsafe_paths else []
    hints = ["Replaced files stay in the trash for 30 days."] if own else []
    hints += (
        [f"Accept it only if you trust {format_user(author)} to run code on this device."]
        if unsafe_paths
        else []
    )
    error = ConsentError(
        f"Version {version.version} of {copy.name}, by {format_user(author)}, would {', and '.join(effects)}. "
        f"{copy.path} was not changed.",
        code="needs-consent",
        hint=" ".join(hints),
        details=(*_named("Yours", own), *_named("Unsafe", unsafe_paths)),
    )
    error.consent = consent
    raise error


def _named(kind: str, paths: list[str]) -> list[str]:
    more = [f"{kind}: {len(paths) - NAMED_MAX:,} more"] if len(paths) > NAMED_MAX else []
    return [f"{kind}: {path!r}" for path in paths[:NAMED_MAX]] + more


def check_permission(
    job: UpdateJob, manifest: Manifest, plan: Plan, wanted: Tree, rows: Mapping[str, Row]
) -> None:
    """Reject a plan that would change files which the user has not handed over to the group."""
    copy, request, folder = job.copy, job.request, job.folder
    is_group_download = folder is not None and folder.is_receive_only and folder.is_group_folder
    if request is not None and request.consent is not None:
        paths = map(path_in_share, chain(wanted, rows))
        is_foreign = _is_foreign(job, manifest, plan, rows)
        _require_consent(copy, job.version, request.consent, plan, paths, is_foreign=is_foreign)
    elif job.policy is Policy.ADD and plan.overwritten_paths:
        raise errors.target_exists(copy, plan.overwritten_paths)
    elif (job.policy is Policy.ADD or is_group_download) and _is_foreign(job, manifest, plan, rows):
        raise errors.target_exists(copy, [])


def new_unsafe_paths(plan: Plan) -> list[str]:
    """Return the first few unsafe paths that a plan creates or changes, for a warning."""
    return list(islice(iter_unsafe_paths("", (path_in_share(step.path) for step in plan.puts)), NAMED_MAX))


def _is_foreign(job: UpdateJob, manifest: Manifest, plan: Plan, rows: Mapping[str, Row]) -> bool:
    """Whether the target is the user's own, and only has the share's name.

    `get` takes it for a working copy if it has any file of the version. Sync requires exactly those
    files.
    """
    target = Path(job.copy.path)
    has_received = any(row.scope is not ContentScope.LOCAL and not row.is_folder for row in rows.values())
    was_updated_before = bool(rows) and job.copy.base is not None
    if has_received or was_updated_before or not any(_files_below(target)):
        return False
    if job.folder is not None:
        known = {target / path for path in manifest.paths()}
        return bool(plan.puts or plan.issues) or not known.issuperset(_files_below(target))
    has_file = any(step.new and not step.new.is_folder for step in plan.keeps)
    return bool(plan.puts) and not has_file and not job.is_partial_get


def _files_below(path: Path) -> Iterator[Path]:
    """Yield everything at or below a path, except folders."""
    if path.is_dir() and not is_link(path):
        for child in path.iterdir():
            if not is_housekeeping(child.name):
                yield from _files_below(child)
    elif os.path.lexists(path):
        yield path
