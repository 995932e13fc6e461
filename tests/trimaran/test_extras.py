"""The hint that installs an optional extra."""

from __future__ import annotations

import shlex
from importlib import metadata
from types import SimpleNamespace

import pytest

from trimaran.extras import install_command


@pytest.mark.parametrize(
    ("origin", "ending"),
    [
        ('{"url": "file:///my%20clone", "dir_info": {"editable": true}}', ["-e", "/my clone[torrent]"]),
        ('{"url": "file:///tmp/trimaran.whl"}', ["/tmp/trimaran.whl[torrent]"]),
        ('{"url": "https://example.org/trimaran"}', ["/PATH/TO/YOUR/CLONE[torrent]"]),
        (None, ["/PATH/TO/YOUR/CLONE[torrent]"]),
    ],
)
def test_it_names_a_path_and_never_the_package_on_pypi(
    monkeypatch: pytest.MonkeyPatch, origin: str | None, ending: list[str]
) -> None:
    monkeypatch.setattr(metadata, "distribution", lambda _: SimpleNamespace(read_text=lambda _: origin))
    assert shlex.split(install_command("torrent"))[-len(ending) :] == ending
