"""Asks for confirmation before a download from the web UI overwrites local changes or creates unsafe paths.

The consent token is a hash of exactly what was shown to the user. It is checked for every plan, so it covers
neither a later version nor a file that the user has changed since.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from cluster.api import types as t
from peer.errors import ConsentError
from peer.home.records import WorkingCopy
from peer.paths import path_in_share
from peer.storage.index import TrashReason
from peer.storage.plan import Plan
from peer.storage.unsafe_paths import iter_unsafe_paths
from trimaran.formatting import format_count

NAMED_MAX: Final = 10  # The number of paths of each kind that an error lists.


def require_consent(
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
    hints += [f"Accept it only if you trust {author} to run code on this device."] if unsafe_paths else []
    error = ConsentError(
        f"Version {version.version} of {copy.name}, by {author}, would {', and '.join(effects)}. "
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
