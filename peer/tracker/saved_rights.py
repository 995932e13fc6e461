"""The saved rights: the tokens, signing keys and revocations with which a peer can exchange pieces while no tracker
answers.

They are one setting in the home. `credentials.py` adds the tokens of this peer. `group_watch.py` adds signing keys and
revocations, which this module also gives to the `Authorizer`: with them it checks the tokens of other peers.
"""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.tokens import VerifyingKey
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase
from peer.swarm.authorization import Authorizer

_SETTING: Final = "rights"


class SavedToken(Struct, frozen=True):
    """A token of this peer. The times are by the cluster clock (`swarm/cluster_clock.py`)."""

    token: str
    issued_at_ms: int
    expires_at_ms: int
    group_id: int  # distinguishes groups that had the same name


class _Content(Struct):
    """The setting's content."""

    user: str = ""
    tokens: dict[str, SavedToken] = {}  # by group
    keys: list[t.SigningKeyView] = []
    revocations: dict[str, list[t.RevocationView]] = {}  # by group
    quarantined: dict[str, frozenset[str]] = {}  # by group: peer ids
    heard_at_ms: dict[str, int] = {}  # by group: when a tracker answered last


def forget_saved_rights(database: StateDatabase) -> None:
    """Delete the rights of a peer that does not run. Blocks. Raises OSError."""
    database.put_setting(_SETTING, msgspec.msgpack.encode(_Content()))


class SavedRights:
    """Starts with the saved rights, or empty if they belong to another user."""

    def __init__(self, database: StateDatabase, user: str, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self.setting = SavedSetting(database, _SETTING, lambda: msgspec.msgpack.encode(self._content))
        saved = self.setting.load(_Content)
        self._content: _Content = saved if saved is not None and saved.user == user else _Content(user=user)
        self._has_ended = False
        authorizer.quarantined.update(self._content.quarantined)
        self._use_keys()
        for group, revocations in self._content.revocations.items():
            self._use_revocations(group, revocations)

    def end(self) -> None:
        """Forget all rights, and take none from answers that are still on their way.

        Without signing keys no token is valid here. So the peer serves nobody, also after a start without trackers.
        """
        self._has_ended = True
        self._content = _Content(user=self._content.user)
        self._use_keys()
        self.setting.mark_changed()

    # --- tokens of this peer --------------------------------------------------------------------

    @property
    def tokens(self) -> dict[str, SavedToken]:
        """The latest token for each group, valid or expired. Change it with `put_token` and `remove_token`."""
        return self._content.tokens

    def put_token(self, group: str, token: SavedToken) -> None:
        if self._has_ended:
            return
        self._content.tokens[group] = token
        self.setting.mark_changed()

    def remove_token(self, group: str) -> None:
        self._content.tokens.pop(group, None)
        self._content.heard_at_ms.pop(group, None)
        self.setting.mark_changed()

    def heard_at_ms(self, group: str) -> int | None:
        """Return until when this peer has had news of a group; None if it has never had a token for it."""
        token = self.tokens.get(group)
        return None if token is None else max(token.issued_at_ms, self._content.heard_at_ms.get(group, 0))

    def set_heard_at(self, groups: Iterable[str], at_ms: int) -> None:
        """This changes all the time, so it is only saved with the next other change."""
        self._content.heard_at_ms.update(dict.fromkeys(groups, at_ms))

    # --- for the tokens of other peers ----------------------------------------------------------

    def set_keys(self, keys: list[t.SigningKeyView]) -> None:
        """Replace the cluster's signing keys."""
        if self._has_ended:
            return
        self._content.keys = keys
        self._use_keys()
        self.setting.mark_changed()

    def _use_keys(self) -> None:
        keys = []
        for view in self._content.keys:
            with contextlib.suppress(ValueError):
                raw = base64.urlsafe_b64decode(view.public_key + "=" * (-len(view.public_key) % 4))
                keys.append(VerifyingKey.from_raw(view.key_id, raw, view.valid_until_ms))
        self._authorizer.set_keys(keys)

    def set_revocations(self, group: str, revocations: list[t.RevocationView]) -> None:
        """Replace all revocations of a group."""
        self._content.revocations[group] = revocations
        self._use_revocations(group, revocations)
        self.setting.mark_changed()

    def _use_revocations(self, group: str, revocations: Sequence[t.RevocationView]) -> None:
        self._authorizer.revocations.replace(
            group, [(each.user, each.manifest_id, each.epoch) for each in revocations]
        )

    def revoke(self, revocation: t.RevocationView) -> None:
        """Add one revocation."""
        saved = self._content.revocations.setdefault(revocation.group, [])
        if revocation.user:  # the latest covers the others, so a member who signs out often fills no list
            if any(each.user == revocation.user and each.epoch >= revocation.epoch for each in saved):
                return
            saved[:] = [each for each in saved if each.user != revocation.user]
        saved.append(revocation)
        self._authorizer.revocations.add(
            revocation.group, revocation.epoch, user=revocation.user, manifest_id=revocation.manifest_id
        )
        self.setting.mark_changed()

    def set_quarantined(self, group: str, peer_ids: frozenset[str]) -> None:
        self._content.quarantined[group] = self._authorizer.quarantined[group] = peer_ids
        self.setting.mark_changed()

    def allow_again(self, group: str, manifest_id: str, revision: int) -> None:
        """End the revocation of one version of a file: it was published again. A later one, which came ahead, stays."""
        revocations = self._content.revocations.get(group, [])
        epochs = [each.epoch for each in revocations if each.manifest_id == manifest_id]
        if max(epochs, default=0) > revision:
            return
        self._authorizer.revocations.lift(group, manifest_id=manifest_id)
        if epochs:
            self._content.revocations[group] = [
                each for each in revocations if each.manifest_id != manifest_id
            ]
            self.setting.mark_changed()
