"""Rules that record withdrawn content, readmit it, and repeat a withdrawal that a restore has undone.

The trackers see no manifests, so they cannot check what a digest stands for. An enforced withdrawal can therefore destroy
any content of a file, and is reserved for those who may remove the whole file. Any other only makes devices ask.

The records only grow, and a digest only moves from `digests` to `readmitted`. Repeating an old state of a record thus
never undoes a later one.
"""

from __future__ import annotations

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import ReadmitContent, RepeatWithdrawal, WithdrawContent
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.permissions import require_trusted_member, require_writer
from state_machine.rules.registry import rule
from state_machine.rules.validation import check_limit
from state_machine.schema.withdrawals import Withdrawal, split_digests
from state_machine.state.meter import metered
from state_machine.state.rows import File
from state_machine.state.state import State

from . import files, versions


def withdrawals_of(state: State, group: str, file_id: int) -> list[Withdrawal]:
    return [row for row in metered(state.withdrawals.rows(group).values()) if row.file_id == file_id]


def _key(withdrawal: Withdrawal) -> str:
    return f"{withdrawal.file_id}/{withdrawal.revision}"


def _check_digests(digests: bytes) -> None:
    count, rest = divmod(len(digests), limits.DIGEST_BYTES)
    check_limit(count, "digests", 0, limits.DIGESTS_PER_WITHDRAWAL_MAX)
    if rest:
        raise RuleError(Error.INVALID_DIGESTS)


def _announce(state: State, draft: Draft, group: str, name: str) -> None:
    """Make devices fetch the withdrawals of a file again."""
    current = replace(files.find_file(state, group, name), withdrawn_revision=draft.revision)
    view = files.put_current_version(state, group, name, current)
    draft.emit("file.changed", files.file_event_path(group, name), view)


@rule
def withdraw_content(state: State, command: WithdrawContent, draft: Draft) -> None:
    group, name = command.group, command.name
    actor = require_trusted_member(state, group, command.actor)
    current = files.find_file(state, group, name)
    _check_digests(command.digests)
    if command.is_enforced:
        files.require_owner_or_admin(name, current, command.actor, actor)
    withdrawal = Withdrawal(
        file_id=current.first_revision,
        revision=draft.revision,
        actor=command.actor,
        is_enforced=command.is_enforced,
        has_unread=command.has_unread,
        digests=command.digests,
    )
    if command.version:
        version = versions.remove_as_member(state, command, draft)
        is_included = any(version.lineage.stamp in other.lineage for other in state.history(group, name))
        skipped_stamp = 0 if is_included else version.lineage.stamp
        withdrawal = replace(withdrawal, version_id=version.revision, skipped_stamp=skipped_stamp)
    else:
        versions.require_editor(state, group, name, command.actor, actor)
        _announce(state, draft, group, name)
        log_action(state, draft, group, command.at_ms, command.actor, "withdraw_content", name=name)
    if command.head_id != current.revision:
        raise RuleError(
            Error.FILE_CHANGED, group=group, name=name, author=current.shared_by, version=current.number
        )
    if _make_room(state, group, withdrawal):
        state.withdrawals.put(group, _key(withdrawal), withdrawal)
    elif command.digests or not command.version:  # No limit prevents the mere removal of a version.
        raise RuleError(Error.TOO_MANY_WITHDRAWALS, group=group)


def _make_room(state: State, group: str, new: Withdrawal) -> bool:
    """Return whether a record fits into its author's quota, after dropping those of the files that are gone."""
    own = [row for row in metered(state.withdrawals.rows(group).values()) if row.actor == new.actor]
    excess_bytes = sum(row.size_bytes for row in [*own, new]) - limits.WITHDRAWAL_BYTES_PER_MEMBER_MAX
    if excess_bytes <= 0:
        return True
    file_ids = {file.first_revision for file in metered(state.files.rows(group).values())}
    file_ids.update(
        row.file_id for row in metered(state.removed_files.rows(group).values()) if not row.is_purged
    )
    for row in own:
        if row.file_id not in file_ids:
            excess_bytes -= state.withdrawals.drop(group, _key(row)).size_bytes
    return excess_bytes <= 0


def _with_readmitted(withdrawal: Withdrawal, digests: set[bytes]) -> Withdrawal:
    withdrawn = split_digests(withdrawal.digests)
    return replace(
        withdrawal,
        digests=b"".join(digest for digest in withdrawn if digest not in digests),
        readmitted=withdrawal.readmitted + b"".join(digest for digest in withdrawn if digest in digests),
    )


@rule
def readmit_content(state: State, command: ReadmitContent, draft: Draft) -> None:
    group, name = command.group, command.name
    actor = require_writer(state, group, command.actor)
    current = versions.require_editor(state, group, name, command.actor, actor)
    _check_digests(command.digests)
    digests, has_changed = set(split_digests(command.digests)), False
    for withdrawal in withdrawals_of(state, group, current.first_revision):
        if (changed := _with_readmitted(withdrawal, digests)) != withdrawal:
            state.withdrawals.put(group, _key(changed), changed)
            has_changed = True
    if has_changed:
        _announce(state, draft, group, name)
        log_action(state, draft, group, command.at_ms, command.actor, "readmit_content", name=name)


def lost_parts(
    state: State, group: str, name: str, proved: Withdrawal
) -> tuple[Withdrawal | None, File | None]:
    """Return the record to store and the version to remove, so that a file has everything of a proved withdrawal.

    Either is None if nothing was lost. The current version cannot be removed until it has a successor.
    """
    current = state.files.get(group, name)
    if current is None or group not in state.groups:  # The files of a deleted group wait for a sweep.
        return None, None
    # A file that was lost too has another id, because a device has created it again.
    is_recreated = proved.revision < state.timelines.era_revision <= current.first_revision
    if current.first_revision != proved.file_id and not is_recreated:
        return None, None
    record = replace(proved, file_id=current.first_revision)
    if (stored := state.withdrawals.get(group, _key(record))) is not None:
        record = _with_readmitted(stored, set(split_digests(proved.readmitted)))
    earlier = state.history(group, name)[:-1]
    version = next((listed for listed in earlier if listed.revision == proved.version_id), None)
    return None if record == stored else record, version


@rule
def repeat_withdrawal(state: State, command: RepeatWithdrawal, draft: Draft) -> None:
    """Store what is lost of a withdrawal. If nothing is, the command has no effect."""
    group, name = command.group, command.name
    record, version = lost_parts(state, group, name, command.withdrawal)
    if record is not None:
        state.withdrawals.put(group, _key(record), record)
    if version is not None:
        versions.unlist(
            state, draft, group, name, version, command.withdrawal.actor, "", command.token_expiry_ms
        )
    elif record is not None:
        _announce(state, draft, group, name)
    if record is not None or version is not None:
        log_action(state, draft, group, command.at_ms, "", "withdraw_content", name=name, after_rollback=True)
