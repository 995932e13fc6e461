"""The library decodes the results of a later release's daemon."""

from __future__ import annotations

import msgspec
import pytest

from trimaran import reports as r
from trimaran.errors import Exit
from trimaran.protocol import Failure
from trimaran.rpc.results import convert_result

pytestmark = pytest.mark.smoke
QUESTION = {"id": "1", "kind": "new", "message": "", "paths": [], "count": 0, "answers": {"snooze": "Later"}}
FOLDER = {"group": "crew", "folder": "/data", "mode": "two-way", "exclude": ["*.tmp"]}


def test_unknown_fields_are_dropped_and_unknown_choices_stay_strings() -> None:
    later = FOLDER | {"mode": "archive", "sync_state": "frozen", "questions": [QUESTION], "colour": "red"}
    known, unknown = convert_result([FOLDER | {"sync_state": "waiting"}, later], list[r.SyncFolder] | None)
    assert known.sync_state is r.SyncState.WAITING
    assert (unknown.mode, unknown.sync_state, unknown.exclude) == ("archive", "frozen", ("*.tmp",))
    assert unknown.questions[0].answers == {"snooze": "Later"}


def test_a_value_of_the_wrong_type_is_still_rejected() -> None:
    with pytest.raises(msgspec.ValidationError):
        convert_result(FOLDER | {"present": "three"}, r.SyncFolder)


def test_an_error_with_an_unknown_exit_code_keeps_its_message() -> None:
    sent = {
        "type": "error",
        "code": "new",
        "message": "No.",
        "outcome": "definite",
        "hint": "",
        "exit_code": 42,
    }
    failure = msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=Failure)
    error = failure.to_error(failure.exit_code)
    assert (error.code, error.message, error.exit_code) == ("new", "No.", Exit.UNEXPECTED)
