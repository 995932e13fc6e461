"""The rules of Windows that need no Windows: names, locations, reparse points, errors, quoting and the handshake."""

from __future__ import annotations

import asyncio
import errno
import ntpath
import socket
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.paths import is_valid_path
from testkit.hostile_names import hostile_names
from trimaran.system.windows import rules
from trimaran.system.windows.handshake import Listener, authenticate_daemon


def test_every_hostile_name_is_valid_in_a_manifest_and_has_a_problem() -> None:
    for name in hostile_names(Random(0), 200):
        assert is_valid_path(name) and rules.name_problem(name), name


@pytest.mark.parametrize(
    "name",
    [
        ".gitignore",
        "a.b.c",
        " lead",
        "console",
        "nullable.txt",
        "com10",
        "~draft",
        "v1~2 final.txt",
        "Für 🙂",
    ],
)
def test_ordinary_names_have_no_problem(name: str) -> None:
    assert rules.name_problem(name) is None


@given(st.text(alphabet="ac.\\/:~1 ", min_size=1, max_size=8))
def test_an_accepted_name_stays_in_its_folder(name: str) -> None:
    if rules.name_problem(name) is None:
        assert ntpath.split(ntpath.normpath(ntpath.join("C:\\folder", name))) == ("C:\\folder", name)


@pytest.mark.parametrize(
    "path",
    [
        "\\\\host\\share",
        "//host/share",
        "\\\\?\\C:\\x",
        "\\\\.\\pipe\\x",
        "\\??\\UNC\\h\\s",
        "C:x",
        "C:/x:s",
        "C:/Windows./x",
    ],
)
def test_the_web_ui_may_not_look_up_a_network_or_device_path(path: str) -> None:
    assert rules.location_problem(path)
    assert not rules.location_problem("C:\\Users\\RUNNER~1\\Team") and not rules.location_problem("~\\Team")


def test_a_native_path_has_the_prefix_that_lifts_the_length_limit() -> None:
    assert rules.native_path("C:/a//nul.") == "\\??\\C:\\a\\nul."
    assert rules.native_path("//host/share/a") == "\\??\\UNC\\host\\share\\a"
    assert rules.native_path("\\\\?\\C:\\a/b") == "\\??\\C:\\a\\b"


@pytest.mark.parametrize(
    ("tag", "is_link"),
    [
        (0xA0000003, True),
        (0xA000000C, True),
        (0xA000001D, True),
        (0x80000013, False),
        (0x80000017, False),
        (0x9000301A, False),
    ],
    ids=["junction", "symbolic link", "WSL link", "deduplicated", "compressed", "cloud"],
)
def test_only_a_reparse_point_that_redirects_is_a_link(tag: int, is_link: bool) -> None:
    assert rules.is_link(0x400, tag) == is_link and not rules.is_link(0x20, tag)


def test_only_two_errors_mean_that_a_file_is_gone() -> None:
    assert [code for code in range(16_000) if rules.os_error(code, "").errno == errno.ENOENT] == [2, 3]


@pytest.mark.parametrize("impostor", [None, "client", "daemon"])
async def test_both_ends_of_the_control_connection_prove_the_secret(impostor: str | None) -> None:
    client, server = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=server)
    listener = Listener(server, b"guess" if impostor == "daemon" else b"secret")

    def connect() -> bool:
        with client:
            if impostor != "client":
                return authenticate_daemon(client, b"secret")
            client.sendall(bytes(32))
            client.sendall(client.recv(64, socket.MSG_WAITALL)[32:])  # It reflects the daemon's own proof.
            return False

    results = await asyncio.gather(
        asyncio.to_thread(connect),
        listener.authenticate(reader.readexactly, writer.write),
        return_exceptions=True,
    )
    writer.close()
    assert [result is True for result in results] == [impostor is None] * 2
