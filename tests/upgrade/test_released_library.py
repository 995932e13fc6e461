"""A program that has the library of a real earlier release uses the daemon of this checkout."""

from __future__ import annotations

from pathlib import Path

from testkit.network.ports import free_base_port
from testkit.upgrades.releases import Installation
from testkit.upgrades.team import Member

PROGRAM = """
import io, pathlib, trimaran

client, progress = trimaran.connect(), []
pathlib.Path("model").mkdir()
pathlib.Path("model/weights").write_text("one")
assert client.share("model", "crew").version == 1
pathlib.Path("model/weights").write_text("two")
assert client.share("model", "crew", replace=True, on_progress=progress.append).version == 2
client.share_stream(io.BytesIO(b"piped"), "note")
assert sorted(share.name for share in client.ls()) == ["model", "note"]
assert client.get("crew/model", "copy").version == 2
assert (trimaran.cached_path("crew/model") / "weights").read_text() == "two"
assert trimaran.open("crew/note").read() == b"piped"
assert len(client.log("crew/model").changes) == 2
client.sync.add("crew/model", "synced")
assert len(client.sync.list()) == len(client.devices.list()) == 1
assert client.config() and client.netcheck() and client.transfers.list()
try:
    client.get("crew/absent")
    raise AssertionError
except trimaran.errors.NotFoundError:
    pass
print(client.start().pid)
"""


def test_the_earlier_library_uses_the_daemon_and_never_replaces_it(
    tmp_path: Path, released: Installation, current: Installation
) -> None:
    ana = Member(tmp_path / "ana", current)
    ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
    pid = ana.answer("status")["pid"]
    assert ana.python(PROGRAM, library=released) == str(pid)

    ana.installation = released
    assert ana.answer("status")["pid"] == pid
    in_foreground = ana.run("start", "--foreground")
    assert in_foreground.returncode == 5 and "home-in-use" in in_foreground.stderr
    assert ana.answer("status")["pid"] == pid
