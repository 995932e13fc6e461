"""Estimates the memory that rows take in CPython, including their keys and index entries.

Nodes use the estimates for the space quota. No rule reads them, so they may differ between releases.
"""

from __future__ import annotations

from typing import Final

from .rows import File, GroupLog, RemovedFile, SyncReportRow

# The bytes for each row of the tables that users can grow. `State` adds the other such tables with the functions below.
ROW_BYTES: Final = {
    "users": 700,
    "revoked_sessions": 300,
    "groups": 2000,
    "members": 500,
    "join_requests": 500,
    "invites": 1000,
    "peers": 2500,
    "replicas": 700,
    "claims": 700,
    "last_numbers": 700,
    "revocations": 500,
    "reporters": 500,
    "bans": 500,
}


def _text_bytes(text: str) -> int:
    # One wide character makes all characters take four bytes. Encoding the string caches its UTF-8 form too.
    return len(text) if text.isascii() else 6 * len(text)


def version_bytes(name: str, version: File) -> int:
    return 900 + 2 * _text_bytes(name) + _text_bytes(version.message)


def removed_file_bytes(file: RemovedFile) -> int:
    # Replicas rewrite these rows in batches, so this must take constant time. It assumes long messages.
    return _text_bytes(file.name) + 1700 * len(file.versions)


def swarm_entry_bytes(key: str) -> int:
    return 250 + _text_bytes(key)


def sync_report_bytes(row: SyncReportRow) -> int:
    report = row.report
    notes = sum(200 + _text_bytes(note.name) + _text_bytes(note.reason) for note in report.notes)
    return 500 + _text_bytes(report.reason) + notes + 120 * len(report.spans)


def audit_log_bytes(log: GroupLog) -> int:
    return 1000 * len(log.entries)
