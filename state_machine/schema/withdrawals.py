"""The record of withdrawn content. Devices compute and match its digests, and the trackers only compare them."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from state_machine import limits

from .fields import NonNegativeInt64

# Digests of `DIGEST_BYTES` each, concatenated. In Base64, three of them take 64 characters.
_BASE64: Final = "^([A-Za-z0-9+/]{64})*([A-Za-z0-9+/]{22}==|[A-Za-z0-9+/]{43}=)?$"
Digests = Annotated[
    bytes,
    Meta(
        max_length=limits.DIGESTS_PER_WITHDRAWAL_MAX * limits.DIGEST_BYTES,
        extra_json_schema={"pattern": _BASE64},
    ),
]


class Withdrawal(Struct, frozen=True):
    """Content that was withdrawn from a file's history.

    - `revision`: the revision of the withdrawal. It identifies the withdrawal, even if that is repeated.
    - `version_id`: the version that was removed with it, or 0.
    - `skipped_stamp`: the stamp of that version if no other listed version included it, or else 0.
    - `is_enforced`: whether devices refuse to serve the content, even for a listed version. Otherwise they only ask
      their users before they publish it.
    - `has_unread`: whether its author could not read every listed version. The digests may then cover files of other
      versions, or lack those of the removed one.
    - `digests`: 16 bytes for each content that is withdrawn.
    - `readmitted`: the digests that an editor has taken out of `digests`, in order to publish their content again.
    """

    file_id: NonNegativeInt64
    revision: NonNegativeInt64
    actor: str
    version_id: NonNegativeInt64 = 0
    skipped_stamp: NonNegativeInt64 = 0
    is_enforced: bool = False
    has_unread: bool = False
    digests: Digests = b""
    readmitted: Digests = b""

    @property
    def size_bytes(self) -> int:
        """What the record counts towards quotas."""
        return limits.WITHDRAWAL_OVERHEAD_BYTES + len(self.digests) + len(self.readmitted)


def split_digests(digests: bytes) -> list[bytes]:
    return [digests[at : at + limits.DIGEST_BYTES] for at in range(0, len(digests), limits.DIGEST_BYTES)]
