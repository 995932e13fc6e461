"""The diagnosis of a connection that the operating system rejects."""

from __future__ import annotations

import errno
import os
from typing import NoReturn

import pytest

from cluster.client import diagnosis


@pytest.mark.parametrize(
    ("is_macos", "host", "address", "code", "names_permission"),
    [
        pytest.param(True, "192.168.1.5", "192.168.1.5", errno.EHOSTUNREACH, True, id="a private address"),
        pytest.param(True, "nas.test", "192.168.1.5", errno.EHOSTUNREACH, True, id="a name for it"),
        pytest.param(True, "nas.test", "64:ff9b::100:1", errno.EHOSTUNREACH, False, id="a public address"),
        pytest.param(True, "192.168.1.5", "192.168.1.5", errno.ECONNREFUSED, False, id="another error"),
        pytest.param(False, "192.168.1.5", "192.168.1.5", errno.EHOSTUNREACH, False, id="another system"),
    ],
)
async def test_the_permission_for_the_local_network_is_named_where_it_may_be_missing(
    monkeypatch: pytest.MonkeyPatch,
    is_macos: bool,
    host: str,
    address: str,
    code: int,
    names_permission: bool,
) -> None:
    async def resolve(name: str) -> list[str]:
        return [address]

    async def reject(*_: object) -> NoReturn:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(diagnosis, "GUARDS_LOCAL_NETWORK", is_macos)
    monkeypatch.setattr(diagnosis, "proxy_for", lambda host: None)
    monkeypatch.setattr(diagnosis, "CachingResolver", lambda: resolve)
    monkeypatch.setattr(diagnosis, "open_directly", reject)
    check = await diagnosis.check_tracker(f"https://{host}:7000", None, 30)
    assert ("Local Network" in diagnosis.describe_failure(check)) == names_permission
