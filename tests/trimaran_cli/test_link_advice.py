"""The advice that `link create` gives for a link that works only in the local network."""

from __future__ import annotations

import pytest

from trimaran.reports import PublicLinkInfo
from trimaran_cli.commands.files.link import _link_lines

LOCAL_LINK = PublicLinkInfo(
    link_id="1",
    url="http://192.168.1.2:7100/secret",
    group="crew",
    name="brief.txt",
    kind="file",
    size_bytes=1,
    manifest_id="",
    made_by="ana",
    made_at="2027-01-01T00:00:00Z",
    expires_at="2027-01-08T00:00:00Z",
    encrypted=False,
    is_local=True,
)


@pytest.mark.parametrize(("maps_port", "command"), [(False, "config map_port true"), (True, "netcheck")])
def test_port_mapping_is_advised_only_while_it_is_off(maps_port: bool, command: str) -> None:
    (advice,) = [line for line in _link_lines(LOCAL_LINK, maps_port=maps_port) if "private address" in line]
    assert command in advice
