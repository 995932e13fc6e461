from __future__ import annotations

import asyncio
from asyncio.sslproto import SSLProtocol

import pytest

from trimaran.errors import UsageError
from trimaran.network import event_loop


def test_a_python_that_has_renamed_a_private_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    assert event_loop.run(asyncio.sleep(0, "ran")) == "ran"
    initialize = SSLProtocol.__init__

    def initialize_renamed(protocol: SSLProtocol, *arguments: object) -> None:
        initialize(protocol, *arguments)
        vars(protocol)["_session"] = vars(protocol).pop("_sslobj")

    monkeypatch.setattr(SSLProtocol, "__init__", initialize_renamed)
    with pytest.raises(UsageError, match="has no _sslobj"):
        event_loop.run(asyncio.sleep(0))
