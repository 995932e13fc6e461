"""The checks `private` and `withdrawn`. A leak cannot be undone, so it is a violation as soon as it is seen."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from chaos_tests.folders.leaks import Secret, leaks
from chaos_tests.folders.ledger import Ledger
from chaos_tests.folders.product import Rejected
from chaos_tests.folders.violation import Violation
from chaos_tests.folders.workstation import SHARE, Workstation, list_entries


def check_disks(secrets: Sequence[Secret], places: Mapping[str, Sequence[Path]]) -> None:
    """Raise `Violation` if a device has a trace of a secret that it must not have."""
    for secret, place in leaks(secrets, places):
        raise Violation(secret.kind, f"{secret.origin}, but {place}")


def check_version(secrets: Sequence[Secret], number: int, sizes: Mapping[int, str]) -> None:
    """Raise `Violation` if a version lists a secret. `sizes` has the paths of its files, by their unique sizes."""
    for secret in secrets:
        if path := sizes.get(len(secret.content)):
            raise Violation(secret.kind, f"{secret.origin}, but version {number} lists it as {path!a}")


def ask_for_secrets(newcomer: Workstation, ledger: Ledger) -> None:
    """Let a new member list every version, and ask for each purged path. Raises `Violation`."""
    installation = newcomer.installation
    for number in (entry["version"] for entry in installation.run("log", SHARE)):
        version, target = f"{SHARE}@{number}", newcomer.downloads / f"{number}-purged"
        with suppress(Rejected):
            files = (entry for entry in list_entries(installation, version) if entry["kind"] == "file")
            check_version(ledger.secrets, number, {file["size_bytes"]: file["path"] for file in files})
        for path in ledger.purged_paths.get(number, ()):
            with suppress(Rejected):
                installation.run("get", f"{version}/{path}", "--output", str(target))
