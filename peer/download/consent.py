"""The question before a download that a click has begun: it names the user's files that would go, and unsafe_paths names.

The runner calls `require_consent` for each plan. So an answer does not reach a version that came later, nor a file that the
user has made meanwhile.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from peer.errors import ConsentError
from peer.home.records import Copy, Update
from peer.storage.index import Reason
from peer.storage.plan import Plan
from peer.storage.unsafe_paths import iter_unsafe_paths
from trimaran.formatting import format_count

NAMED_MAX: Final = 10  # paths of each kind


def require_consent(
    copy: Copy, update: Update, plan: Plan, paths: Iterable[str], *, is_foreign: bool
) -> None:
    """Raise ConsentError unless a plan is harmless, or the user has agreed to just this.

    `paths` are all that the copy has or gets, from its top on. It `is_foreign` if it only has the name of the share.
    """
    own = sorted(
        step.path.partition("/")[2] or step.path
        for step in (*plan.drops, *plan.puts)
        if step.reason is Reason.CHANGED
    )
    # Also if only other files change: what is unsafe_paths can link to them, or load them.
    unsafe_paths = list(iter_unsafe_paths(copy.top, paths)) if plan.puts else []
    asked = (copy.path, update.version.manifest_id, own, unsafe_paths, is_foreign)
    consent = hashlib.sha256(msgspec.msgpack.encode(asked)).hexdigest()
    if not (own or unsafe_paths or is_foreign) or update.consent == consent:
        return
    author = update.version.shared_by
    effects = [f"replace {format_count(len(own), 'file')} of yours"] if own else []
    effects += ["add files to one of your folders"] if is_foreign and not own else []
    effects += ["create unsafe paths, which can make other programs run code"] if unsafe_paths else []
    hints = ["Replaced files stay in the trash for 30 days."] if own else []
    hints += [f"Accept it only if you trust {author} to run code on this device."] if unsafe_paths else []
    error = ConsentError(
        f"Version {update.version.number} of {copy.name}, by {author}, would {', and '.join(effects)}. "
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
